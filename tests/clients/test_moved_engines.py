"""Transit, PKI, database and certificate data move from OpenBao, or IMPORT_SOURCE, and back."""

import os

import pytest
from certificates import Certificate
from cryptography import x509
from sessions import restore, root_of
from test_database_engine import account, await_gone, connect, create, postgres, role  # noqa: F401
from test_pki import authority, number, revoked
from test_transit import CONTEXT, TEXT
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("is the other side here")

SOURCE = os.environ.get("IMPORT_SOURCE", "openbao")
CIPHERS = {
    "aes": {},
    "chacha": {"type": "chacha20-poly1305", "derived": True, "convergent_encryption": True},
    "rsa": {"type": "rsa-2048"},
}
SIGNERS = {"rsa": {"type": "rsa-2048"}, "ec": {"type": "ecdsa-p384"}, "ed": {"type": "ed25519"}}


class Work:
    """What one server has made, under keys and issuers of its own and of the servers before it."""

    def __init__(self, root, side, pki, database, postgres, sides):  # noqa: F811
        self.pki, self.database, self.postgres, self.sealed, self.signed = (
            pki,
            database,
            postgres,
            {},
            {},
        )
        for name, key in (CIPHERS | SIGNERS).items():
            root.put(f"transit/keys/{side}-{name}", **key)
        root.put(f"{pki}/root/rotate/internal", common_name=side, issuer_name=side, key_type="rsa")
        root.put(
            f"{pki}/roles/{side}",
            allowed_domains="example.com",
            allow_subdomains=True,
            key_type="ec",
            ttl="1h",
            issuer_ref=side,
        )
        self.issued, self.withdrawn = [], {}
        for owner in sides:
            for key in (f"{owner}-{name}" for name in CIPHERS):
                root.put(f"transit/keys/{key}/rotate")
                self.sealed[key] = root.put(
                    f"transit/encrypt/{key}", plaintext=TEXT, context=CONTEXT
                )
            for key in (f"{owner}-{name}" for name in SIGNERS):
                self.signed[key] = root.put(f"transit/sign/{key}", input=TEXT)["signature"]
            assert root.status("PUT", f"{pki}/issue/{owner}", {"common_name": "evil.org"}) == 400
            kept, gone = (
                root.put(f"{pki}/issue/{owner}", common_name="a.example.com") for _ in "ab"
            )
            root.put(f"{pki}/revoke", serial_number=gone["serial_number"])
            self.issued.append(kept)
            self.withdrawn[owner] = number(gone)
        self.user = account(postgres)
        root.put(
            f"{database}/static-roles/{side}",
            db_name="main",
            username=self.user,
            rotation_period="1h",
        )
        root.put(f"{database}/rotate-root/main")
        self.side = side
        role(root, database, postgres, default_ttl="1h")
        self.lease, self.account = create(root, database)
        role(root, database, postgres, default_ttl="6s")
        self.brief = create(root, database)[1]["username"]

    def check(self, root):
        for key, sealed in self.sealed.items():
            assert (
                root.put(f"transit/decrypt/{key}", **sealed, context=CONTEXT)["plaintext"] == TEXT
            )
        for key, signature in self.signed.items():
            assert root.put(f"transit/verify/{key}", input=TEXT, signature=signature)["valid"]
        for issued in self.issued:
            stored = root.get(f"{self.pki}/cert/{issued['serial_number']}")["certificate"]
            leaf, issuer = (
                x509.load_pem_x509_certificate(it.encode()) for it in (stored, issued["issuing_ca"])
            )
            leaf.verify_directly_issued_by(issuer)
        for owner, serial in self.withdrawn.items():
            root.put(f"{self.pki}/config/issuers", default=owner)
            assert serial in revoked(root, self.pki)
        assert self.postgres.admits(
            self.user, root.get(f"{self.database}/static-creds/{self.side}")["password"]
        )
        await_gone(self.postgres, self.brief)
        assert self.postgres.admits(self.account["username"], self.account["password"])
        root.put("sys/leases/renew", lease_id=self.lease)
        root.put("sys/leases/revoke", lease_id=self.lease, sync=True)
        assert self.account["username"] not in self.postgres.users()


def move(source, target):
    query = "?format=vault" * (target.kind == "vault")
    archive = root_of(source).send("GET", f"sys/storage/raft/snapshot{query}").content
    source.stop_all()
    restore(target, archive, source.keys, source.root_token)
    await_that("the mounts", lambda: root_of(target).ok("LIST", "transit/keys"))
    return root_of(target)


def test_each_side_uses_what_the_other_stored(fresh_cluster, postgres, tmp_path):  # noqa: F811
    source, holdfast, back = (
        fresh_cluster(1, formed=False, kind=kind).form(1, 1)
        for kind in (SOURCE, "holdfast", SOURCE)
    )
    root, client = root_of(source), Certificate(tmp_path / "client")
    root.put("sys/mounts/transit", type="transit")
    root.put("sys/auth/cert", type="cert")
    trust = {
        "certificate": client.certificate.read_text(),
        "allowed_dns_sans": ["*.a"],
        "policies": "p",
        "ttl": 60,
    }
    root.put("auth/cert/certs/theirs", **trust)
    shared = (authority(root)[0], connect(root, postgres), postgres)
    theirs = Work(root, "theirs", *shared, ["theirs"])
    shown = root.get("auth/cert/certs/theirs")
    root.put("transit/keys/mac", type="hmac", key_size=40)
    mac = root.put("transit/hmac/mac", input=TEXT)

    root = move(source, holdfast)
    reported = root.get("sys/storage/raft/restore/status")["unsupported"]
    assert not [item for item in reported if "entry" in item["kind"]], reported
    theirs.check(root)
    assert root.get("transit/keys/mac")["type"] == "hmac"
    assert root.put("transit/hmac/mac", input=TEXT) == mac
    root.put("auth/cert/certs/ours", **trust)
    assert root.get("auth/cert/certs/theirs") | {"display_name": "ours"} == root.get(
        "auth/cert/certs/ours"
    )
    ours = Work(root, "ours", *shared, ["theirs", "ours"])

    root = move(holdfast, back)
    ours.check(root)
    assert root.get("auth/cert/certs/ours") == shown | {"display_name": "ours"}
    Work(root, "again", *shared, ["ours"])


def test_password_policy_with_an_unknown_key_generates(fresh_cluster):
    source, target = fresh_cluster(1, kind=SOURCE), fresh_cluster(1)
    policy = 'Length = 9\nrule "charset" {\ncharset = "ab"\nmin_chars = 1\n}'
    root_of(source).put("sys/policies/password/old", policy=policy)
    root_of(source).put("sys/mounts/transit", type="transit")
    root_of(source).put("transit/keys/awaited")
    move(source, target)
    root = root_of(target)
    response = root.send("GET", "sys/policies/password/old/generate").json()
    assert len(response["data"]["password"]) == 9 and "min_chars" in response["warnings"][0]
    assert root.status("PUT", "sys/policies/password/new", {"policy": policy}) == 400
