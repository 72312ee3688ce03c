"""What feature levels 2 to 5 store in the compatibility fixtures, and the checks of it."""

import base64
import contextlib
import pathlib
import tempfile
from collections.abc import Iterator
from typing import Any

from certificates import Certificate
from cryptography import x509
from databases import Postgres
from identities import Double
from logins import Key
from released import CENTURY, assert_contains
from servers import Node
from sessions import Session
from test_database_engine import CREATION, account

TEXT = base64.b64encode(b"text").decode()
CIPHERS = {
    "aes": {},
    "chacha": {"type": "chacha20-poly1305", "derived": True, "convergent_encryption": True},
    "rsa": {"type": "rsa-2048"},
}
SIGNERS = {"rsa": {"type": "rsa-2048"}, "ec": {"type": "ecdsa-p256"}, "ed": {"type": "ed25519"}}


@contextlib.contextmanager
def outside_database() -> Iterator[Postgres]:
    """An empty database at the stored connection's port, which `free_port` avoids."""
    with contextlib.closing(Postgres()) as database:
        database.port = 32_754
        yield database.start()


def fill_engines(node: Node, token: str) -> dict[str, Any]:
    """Call it after `fill`, and before `fill_features`, whose batch token it would revoke."""
    root = Session(node, token)
    batch = root.put("auth/token/create-orphan", type="batch", policies=["early"], ttl=CENTURY)
    root.put("sys/rotate", revoke_batch_tokens=True)
    root.put("sys/rotate/config", interval=CENTURY, max_operations=3_000_000_000)
    root.put("sys/quotas/lease-count/one", path="auth/token/create/one", max_leases=1)
    root.put("auth/token/roles/one", allowed_policies="early")
    root.put("auth/token/create/one", ttl=CENTURY)
    if node.seal_status()["recovery_seal"]:
        root.put("sys/config/emergency-unseal", enabled=True)
    for kind in ("transit", "pki", "database"):
        root.put(f"sys/mounts/{kind}", type=kind, config={"max_lease_ttl": "900000h"})
    fill_logins(root)
    made = {"transit": fill_transit(root), "pki": fill_pki(root), "database": fill_database(root)}

    paths = [f"transit/keys/{name}" for name in CIPHERS | SIGNERS]
    paths += ["pki/roles/web", "pki/config/urls", "pki/config/issuers", "pki/issuer/default"]
    paths += [f"database/{path}" for path in ("config/main", "roles/app", "static-roles/static")]
    paths += ["auth/cert/certs/web", "auth/oidc/config", "auth/oidc/role/staff"]
    paths += ["sys/rotate/config", "sys/quotas/lease-count/one"]
    responses = {path: root.get(path) for path in paths}
    # A new leader counts the tokens in the background.
    del responses["sys/quotas/lease-count/one"]["counter"]
    return made | {"batch": batch["client_token"], "responses": responses}


def fill_logins(root: Session) -> None:
    for kind in ("cert", "oidc"):
        root.put(f"sys/auth/{kind}", type=kind)
    with tempfile.TemporaryDirectory() as folder:
        authority = Certificate(pathlib.Path(folder) / "clients", is_ca=True, days=36_500)
        trust = {"certificate": authority.certificate.read_text(), "allowed_dns_sans": "*.example"}
    root.put("auth/cert/certs/web", token_policies="early", **trust)

    # One response serves as the discovery document and as the key set.
    urls, keys = ("issuer", "authorization_endpoint", "token_endpoint", "jwks_uri"), [Key().jwk]
    with Double(lambda _: (200, dict.fromkeys(urls, site.address) | {"keys": keys})) as site:
        client = {"oidc_client_id": "holdfast", "oidc_client_secret": "test"}
        root.put("auth/oidc/config", oidc_discovery_url=site.address, **client)
    role = {"user_claim": "sub", "allowed_redirect_uris": "http://localhost:8250/oidc/callback"}
    root.put("auth/oidc/role/staff", oidc_scopes="profile", token_policies="early", **role)


def fill_transit(root: Session) -> dict[str, Any]:
    """Returns the requests that decrypt and verify with three versions of each key."""
    decrypt, verify = [], []
    for name, key in (CIPHERS | SIGNERS).items():
        root.put(f"transit/keys/{name}", **key)
        for version in (1, 2, 3):
            if 1 < version:
                root.put(f"transit/keys/{name}/rotate")
            if name in CIPHERS:
                made = root.put(f"transit/encrypt/{name}", plaintext=TEXT, context=TEXT)
                decrypt.append((name, {"ciphertext": made["ciphertext"], "context": TEXT}))
            action, field = ("sign", "signature") if name in SIGNERS else ("hmac", "hmac")
            made = root.put(f"transit/{action}/{name}", input=TEXT)
            verify.append((name, {field: made[field], "input": TEXT}))
    return {"decrypt": decrypt, "verify": verify}


def fill_pki(root: Session) -> dict[str, Any]:
    root.put("pki/root/generate/internal", common_name="Root", key_type="ec", ttl="900000h")
    root.put("pki/config/urls", crl_distribution_points="https://example.com/crl")
    names = {"allowed_domains": "example.com", "allow_subdomains": True}
    root.put("pki/roles/web", key_type="ec", max_ttl=CENTURY, **names)
    valid, revoked = (
        root.put("pki/issue/web", common_name="a.example.com", ttl=CENTURY) for _ in range(2)
    )
    root.put("pki/revoke", serial_number=revoked["serial_number"])
    return {
        "certificates": {it["serial_number"]: it["certificate"] for it in (valid, revoked)},
        "revoked": revoked["serial_number"],
        "crl_number": crl_of(root)[0],
    }


def crl_of(root: Session) -> tuple[int, set[int]]:
    """The number and the serial numbers of the CRL, which the issuer must have signed."""
    crl = x509.load_der_x509_crl(root.send("GET", "pki/crl").content)
    issuer = x509.load_der_x509_certificate(root.send("GET", "pki/ca").content)
    assert crl.is_signature_valid(issuer.public_key())
    number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
    return number, {entry.serial_number for entry in crl}


def fill_database(root: Session) -> dict[str, Any]:
    with outside_database() as database:
        root.put(
            "database/config/main",
            plugin_name="postgresql-database-plugin",
            connection_url="postgres://{{username}}:{{password}}"
            f"@127.0.0.1:{database.port}/postgres?sslmode=disable",
            username=account(database, "admin", is_admin=True),
            password="first",
            allowed_roles="app,static",
        )
        root.put("database/rotate-root/main")
        role = {"db_name": "main", "creation_statements": CREATION[Postgres]}
        root.put("database/roles/app", default_ttl=CENTURY, **role)
        static = {"db_name": "main", "username": account(database, "app")}
        root.put("database/static-roles/static", rotation_period=CENTURY, **static)
        lease = root.send("GET", "database/creds/app").json()
        accounts = database.query(
            "SELECT format('CREATE ROLE %I LOGIN %s PASSWORD %L', rolname, "
            "CASE WHEN rolsuper THEN 'SUPERUSER' END, rolpassword) "
            "FROM pg_authid WHERE rolcanlogin AND rolname <> 'vault'"
        )
    return {
        "accounts": accounts,
        "lease_id": lease["lease_id"],
        "leased": lease["data"],
        "expire_time": root.put("sys/leases/lookup", lease_id=lease["lease_id"])["expire_time"],
        "static_role": "static",
        "static_password": root.get("database/static-creds/static")["password"],
    }


def static_role(database: dict[str, Any]) -> str:
    """In the fixtures of 0.2.0, it shares its name with the dynamic role."""
    return database.get("static_role", "app")


def check_engines(node: Node, token: str, engines: dict[str, Any]) -> None:
    """Checks what `fill_engines` wrote, without a database, and leaves it as it was."""
    root, pki, database = Session(node, token), engines["pki"], engines["database"]
    for path, recorded in engines["responses"].items():
        assert_contains(root.get(path), recorded, path)
    assert node.read("kv/early/0", engines["batch"]) == 403
    assert root.status("PUT", "auth/token/create/one") == 429
    for name, body in engines["transit"]["decrypt"]:
        assert root.put(f"transit/decrypt/{name}", **body)["plaintext"] == TEXT
    for name, body in engines["transit"]["verify"]:
        assert root.put(f"transit/verify/{name}", **body)["valid"]
    for serial, certificate in pki["certificates"].items():
        assert root.get(f"pki/cert/{serial}")["certificate"].strip() == certificate.strip()
    number, revoked = crl_of(root)
    assert pki["crl_number"] <= number and revoked == {int(pki["revoked"].replace(":", ""), 16)}
    assert (
        root.get(f"database/static-creds/{static_role(database)}")["password"]
        == database["static_password"]
    )
    lease = root.put("sys/leases/lookup", lease_id=database["lease_id"])
    assert lease["expire_time"] == database["expire_time"]


def use_engines(node: Node, token: str, engines: dict[str, Any]) -> None:
    """Makes each engine continue from what `fill_engines` wrote."""
    root, stored = Session(node, token), engines["database"]
    assert root.put("transit/keys/aes/rotate")["latest_version"] == 4
    issued = root.put("pki/issue/web", common_name="b.example.com", ttl="1h")
    root.put("pki/revoke", serial_number=issued["serial_number"])
    number, revoked = crl_of(root)
    assert engines["pki"]["crl_number"] < number and len(revoked) == 2
    with outside_database() as database:
        database.query(";".join(stored["accounts"]))
        assert database.admits(stored["leased"]["username"], stored["leased"]["password"])
        root.put("sys/leases/renew", lease_id=stored["lease_id"], increment="1h")
        root.put("sys/leases/revoke", lease_id=stored["lease_id"], sync=True)
        assert stored["leased"]["username"] not in database.users()
        root.put(f"database/rotate-role/{static_role(stored)}")
        for path in (f"database/static-creds/{static_role(stored)}", "database/creds/app"):
            made = root.get(path)
            assert database.admits(made["username"], made["password"])
