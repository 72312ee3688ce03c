"""Random settings and requests for transit, the database engine and certificate logins, on both
servers. `make differential` runs more seeds."""

import base64
import os
import random
from collections import Counter

import pytest
import requests
from certificates import PEM, Certificate
from conftest import running
from cryptography import x509
from servers import Cluster
from test_pki import some

pytestmark = pytest.mark.beyond_openbao("it is the other side of the comparison")
SEEDS = range(*map(int, os.environ.get("DIFFERENTIAL_SEEDS", "0..12").split("..")))
TEXT, OTHER = (base64.b64encode(it * 32).decode() for it in (b"a", b"b"))


class Pair:
    """Holdfast and OpenBao, over TLS."""

    def __init__(self, clusters):
        self.clusters, self.counts = clusters, Counter()
        self.sessions = [requests.Session() for _ in clusters]

    def send(self, method, path, body=None, client=None):
        """`body` may be a list with one for each server."""
        answers = []
        for index, cluster in enumerate(self.clusters):
            node, own = cluster.nodes[0], body[index] if isinstance(body, list) else body
            # A connection keeps its certificate.
            http = requests if client else self.sessions[index]
            answers.append(
                http.request(
                    method,
                    f"{node.address}/v1/{path}",
                    json=own,
                    headers={"X-Vault-Token": cluster.root_token},
                    cert=client and (str(client.certificate), str(client.key)),
                    verify=node.verify,
                    timeout=60,
                )
            )
        return answers

    def agree(self, context, method, path, body=None, fields=(), client=None):
        """Both refuse, or both succeed with equal `fields`. Returns their data in that case."""
        answers = self.send(method, path, body, client)
        seen = [(it.status_code, it.text[:600]) for it in answers]
        assert answers[0].ok == answers[1].ok, (context, path, body, seen)
        self.counts[answers[0].ok] += 1
        if not answers[0].ok:
            return None
        bodies = [it.json() if it.text else {} for it in answers]
        found = [it.get("auth") or it.get("data") or {} for it in bodies]
        ours, theirs = ({name: it.get(name) or None for name in fields} for it in found)
        assert ours == theirs, (context, path, body)
        return found


@pytest.fixture(scope="module")
def clusters(tmp_path_factory, tls):
    ours, theirs = (
        Cluster(tmp_path_factory.mktemp(it), 1, it, tls=tls) for it in ("holdfast", "openbao")
    )
    with running(ours), running(theirs):
        yield [ours.form(1, 1), theirs.form(1, 1)]


@pytest.fixture
def pair(clusters):
    both = Pair(clusters)
    yield both
    print(both.counts)
    assert min(both.counts[True], both.counts[False]) > both.counts.total() / 20


KEY = {
    "type": [
        "aes128-gcm96",
        "chacha20-poly1305",
        "ed25519",
        "ecdsa-p256",
        "ecdsa-p384",
        "rsa-2048",
    ],
    "derived": [True, False],
    "convergent_encryption": [True, False, False],
    "exportable": [True],
    "auto_rotate_period": ["1h", "2h", 0],
}
KEY_CONFIG = {
    "min_decryption_version": [0, 1, 2, 3],
    "min_encryption_version": [0, 1, 2, 3],
    "exportable": [True, False],
    "deletion_allowed": [True, False],
    "auto_rotate_period": ["1m", "3h", 0],
}
KEY_FIELDS = [*KEY_CONFIG, "type", "derived", "latest_version", "min_available_version"]
USE = {"context": [TEXT, TEXT, OTHER], "key_version": [0, 1, 2, 3]}
SIGNING = {
    "hash_algorithm": ["sha2-256", "sha2-512"],
    "signature_algorithm": ["pss", "pkcs1v15"],
    "marshaling_algorithm": ["asn1", "jws"],
    "salt_length": ["auto", "hash"],
}
USES = [
    ("encrypt", "plaintext", "decrypt", "ciphertext"),
    ("encrypt", "plaintext", "rewrap", "ciphertext"),
    ("sign", "input", "verify", "signature"),
    ("hmac", "input", "verify", "hmac"),
]


def test_transit_keys_behave_alike(pair):
    pair.agree("", "PUT", "sys/mounts/transit", {"type": "transit"})
    for seed in SEEDS:
        rng, name, made = random.Random(seed), f"k{seed}", []
        key = f"transit/keys/{name}"
        if not pair.agree(seed, "PUT", key, some(rng, KEY, 0.5), KEY_FIELDS):
            continue
        for _ in range(40):
            choice = rng.randrange(10)
            if choice == 0:
                pair.agree(seed, "PUT", f"{key}/rotate", {}, KEY_FIELDS)
            elif choice == 1:
                config = some(rng, KEY_CONFIG, 0.4)
                if not pair.agree(seed, "PUT", f"{key}/config", config, KEY_FIELDS):
                    # OpenBao keeps the period of a request that it refuses.
                    pair.agree(seed, "PUT", f"{key}/config", {"auto_rotate_period": 0}, KEY_FIELDS)
            elif choice == 2:
                trim = {"min_available_version": rng.randrange(1, 4)}
                pair.agree(seed, "PUT", f"{key}/trim", trim, KEY_FIELDS)
            elif choice < 7 or not made:
                verb, given, inverse, result = rng.choice(USES)
                body = (
                    {given: TEXT} | some(rng, USE, 0.5) | some(rng, SIGNING, 0.3 * (verb == "sign"))
                )
                found = pair.agree(seed, "PUT", f"transit/{verb}/{name}", body, ["key_version"])
                body.pop("key_version", None)
                made += [(inverse, [body | {result: it[result]} for it in found])] if found else []
            else:
                verb, bodies = rng.choice(made)
                change = some(rng, {"context": [OTHER], "input": [OTHER]}, 0.15)
                fields = ["plaintext", "valid", "key_version"]
                pair.agree(
                    seed, "PUT", f"transit/{verb}/{name}", [it | change for it in bodies], fields
                )


CONNECTION = {
    "allowed_roles": ["*", "a,b", ["a*"], ""],
    "username": ["admin", "other"],
    "password": ["p@ss"],
    "max_open_connections": [1, 9],
    "max_idle_connections": [0, 2],
    "max_connection_lifetime": ["1m", 30, "soon"],
    "disable_escaping": [True, False],
    "root_rotation_statements": ["ALTER a, b", ["ALTER a", "ALTER b"]],
    "password_policy": ["", "long"],
    "username_template": ['{{timestamp "2006"}}', "{{.RoleName | hex}}", "{{", "{{nothing}}"],
}
ROLE = {
    "db_name": ["main", "other", ""],
    "creation_statements": ["CREATE a, b", ["CREATE a", "GRANT b"]],
    "revocation_statements": ["DROP a", []],
    "renew_statements": ["ALTER a"],
    "rollback_statements": ["DROP b"],
    "default_ttl": ["1h", 60, 0, "soon"],
    "max_ttl": ["2h", 30],
    "credential_type": ["password"],
    "credential_config": [{"password_policy": "long"}],
}
URLS = {
    "postgresql": "postgres://{{username}}:{{password}}@127.0.0.1:1/db?search_path=app",
    "mysql": "{{username}}:{{password}}@tcp(127.0.0.1:1)/?sql_log_bin=0",
}


def test_database_settings_read_back_alike(pair):
    pair.agree("", "PUT", "sys/mounts/database", {"type": "database"})
    shown = ["plugin_name", "connection_details", "allowed_roles", "password_policy"]
    shown += ["root_credentials_rotate_statements"]
    for seed in SEEDS:
        rng = random.Random(seed)
        kind = rng.choice(list(URLS))
        fixed = {"plugin_name": f"{kind}-database-plugin", "connection_url": URLS[kind]}
        for route, always, choices, fields in [
            (f"config/c{seed}", fixed | {"verify_connection": False}, CONNECTION, shown),
            (f"roles/r{seed}", {}, ROLE, list(ROLE)),
        ]:
            for _ in range(4):
                body = always | some(rng, choices, 0.4)
                pair.agree(seed, "PUT", f"database/{route}", body)
                pair.agree((seed, body), "GET", f"database/{route}", None, fields)
        length, least = rng.choice([3, 4, 20, 101]), rng.choice([0, 4, 30])
        policy = f'length = {length}\nrule "charset" {{\ncharset = "a"\nmin-chars = {least}\n}}'
        pair.agree(seed, "PUT", f"sys/policies/password/p{seed}", {"policy": policy})
        pair.agree(seed, "GET", f"sys/policies/password/p{seed}/generate", None, ["password"])


CERT_ROLE = {
    "allowed_common_names": ["app", "a*", "db,app", "*b"],
    "allowed_dns_sans": ["*.example.com", "a.example.org"],
    "allowed_names": ["app", "*.example.*"],
    "allowed_email_sans": [""],
    "required_extensions": ["1.2.3.4:a*", "1.2.3.4:*"],
    "allowed_metadata_extensions": ["1.2.3.4"],
    "token_policies": ["x", "y,z"],
    "token_bound_cidrs": ["127.0.0.0/8", "192.0.2.0/24"],
}
EXTENSIONS = [
    x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x0c\x02ab"),
    x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.CLIENT_AUTH]),
]


def test_certificate_logins_have_the_same_verdict(pair, tmp_path):
    roots = [Certificate(tmp_path / name, is_ca=True) for name in ("first", "second")]
    middle = Certificate(tmp_path / "middle", roots[0], is_ca=True)
    links = [middle, *roots] + [
        Certificate(tmp_path / "middle", issuer, is_ca, days, private=middle.private)
        for issuer, is_ca, days in [(roots[0], True, -1), (roots[1], True, 2), (roots[0], False, 2)]
    ]
    for seed in SEEDS:
        rng, path = random.Random(seed), f"auth/cert{seed}"
        pair.agree(seed, "PUT", f"sys/{path}", {"type": "cert"})
        roles = [
            {"certificate": rng.choice(links[:3]).signed.public_bytes(PEM).decode()}
            | some(rng, CERT_ROLE, 0.2)
            for _ in range(2)
        ]
        for name, role in zip("ab", roles, strict=True):
            pair.agree(seed, "PUT", f"{path}/certs/{name}", role)
        for turn in range(6):
            client = Certificate(
                tmp_path / rng.choice(["app", "db"]),
                rng.choice(links[:3]),
                name=rng.choice(["a.example.com", "a.example.org"]),
                more=[(it, False) for it in EXTENSIONS if rng.random() < 0.5],
            )
            chain = [client, *rng.sample(links, rng.randrange(5))]
            client.certificate.write_bytes(b"".join(it.signed.public_bytes(PEM) for it in chain))
            body = some(rng, {"name": "ab"}, 0.3)
            context = (seed, turn, roles, [links.index(it) for it in chain[1:]])
            pair.agree(context, "PUT", f"{path}/login", body, ["policies", "metadata"], client)
