"""A cluster with an outside world: a database, and clients that keep ciphertexts and CRLs."""

import base64
import contextlib
import shutil

import pytest
from cryptography import x509
from databases import Postgres
from replicas import post, read, restart
from runbooks import holdfast
from waiting import await_that

SNAPSHOT = "sys/storage/raft/snapshot"
CLI = ("operator", "raft", "snapshot")
CREATE = """CREATE ROLE "{{name}}" LOGIN PASSWORD '{{password}}'"""


@pytest.fixture(scope="module")
def database():
    with contextlib.closing(Postgres()) as database:
        yield database.start()


@pytest.fixture
def single(fresh_cluster):
    cluster = fresh_cluster(1)
    cluster.mount_kv()
    return cluster


@pytest.fixture
def world(fresh_cluster, database, request):
    """A single node with transit, PKI and database mounts."""
    cluster = fresh_cluster(1, formed=False).form(1, 1)
    cluster.mount_kv()
    return World(cluster, database, request.node.name)


class World:
    def __init__(self, cluster, database, name):
        self.cluster, self.database = cluster, database
        name = str(abs(hash(name)))
        self.admin, self.user = f"admin{name}", f"app{name}"
        database.query(f"CREATE ROLE {self.admin} LOGIN SUPERUSER PASSWORD 'first-password'")
        database.query(f"CREATE ROLE {self.user} LOGIN")
        for kind in ("transit", "pki", "database"):
            post(cluster, f"sys/mounts/{kind}", type=kind)
        post(cluster, "transit/keys/app")
        post(cluster, "pki/root/generate/internal", common_name="Root", key_type="ec", ttl="700h")
        post(cluster, "pki/roles/web", allow_any_name=True, key_type="ec", ttl="1h")
        self.address = f"127.0.0.1:{database.port}/postgres"
        post(
            cluster,
            "database/config/main",
            plugin_name="postgresql-database-plugin",
            connection_url="postgres://{{username}}:{{password}}@" + self.address,
            username=self.admin,
            password="first-password",
            allowed_roles="*",
        )
        self.static_role("1h")
        post(cluster, "database/roles/r", db_name="main", creation_statements=[CREATE])

    def static_role(self, period):
        role = {"db_name": "main", "username": self.user, "rotation_period": period}
        post(self.cluster, "database/static-roles/app", **role)

    def password(self, cluster=None):
        return read(cluster or self.cluster, "database/static-creds/app")["password"]

    def serves_the_password(self):
        return self.database.admits(self.user, self.password())

    def account(self, ttl="1h", token=None):
        """Returns the lease id, and the username and password."""
        post(self.cluster, "database/roles/r", default_ttl=ttl)
        node = self.cluster.living[-1]
        answer = node.request("GET", "database/creds/r", token or self.cluster.root_token).json()
        return answer["lease_id"], (answer["data"]["username"], answer["data"]["password"])

    def encrypt(self, key="transit/encrypt/app"):
        plaintext = base64.b64encode(b"kept").decode()
        return key, post(self.cluster, key, plaintext=plaintext)["data"]["ciphertext"]

    def decrypts(self, key, ciphertext):
        path = key.replace("/encrypt/", "/decrypt/")
        answer = post(self.cluster, path, (200, 400, 404), ciphertext=ciphertext)
        return answer.get("data") == {"plaintext": base64.b64encode(b"kept").decode()}

    def revoke(self, mount="pki", issue="issue/web"):
        """Issues and revokes a certificate, and returns its serial number."""
        issued = post(self.cluster, f"{mount}/{issue}", common_name="a.example")["data"]
        post(self.cluster, f"{mount}/revoke", serial_number=issued["serial_number"])
        return issued["serial_number"]

    def crl(self, path="pki/crl"):
        return x509.load_der_x509_crl(self.cluster.living[-1].request("GET", path).content)

    def is_revoked(self, serial, path="pki/crl"):
        return int(serial.replace(":", ""), 16) in [it.serial_number for it in self.crl(path)]

    def crl_number(self, path="pki/crl"):
        return self.crl(path).extensions.get_extension_for_class(x509.CRLNumber).value.crl_number


def send(cluster, archive, code=204, force=False, **options):
    """Restores with query parameters, and returns the response's data or its errors."""
    path, query = SNAPSHOT + "-force" * force, {key: "true" for key in options}
    answer = cluster.living[-1].request(
        "POST", path, cluster.root_token, params=query, data=archive
    )
    assert answer.status_code == code, answer.text
    return answer.content and (answer.json().get("data") or " ".join(answer.json()["errors"]))


def named(items):
    return {(item["kind"], item["name"]) for item in items}


def health(cluster):
    return cluster.living[-1].request("GET", "sys/health").json()


def metrics(cluster):
    """The series of the active node."""
    answer = cluster.await_active().request(
        "GET", "sys/metrics?format=prometheus", cluster.root_token
    )
    lines = (line.rpartition(" ") for line in answer.text.splitlines() if not line.startswith("#"))
    return {series: float(value) for series, _, value in lines}


def cli(cluster, *arguments, **options):
    node, token = cluster.living[-1], cluster.root_token or ""
    return holdfast(*CLI, *arguments, node=node, token=token, **options)


def unseal(cluster, original):
    """Opens the nodes of `cluster`, which hold a copy of the data of `original`."""
    cluster.root_token, cluster.keys = original.root_token, original.keys
    for node in cluster.living:
        await_that("the node to seal", lambda node=node: node.seal_status()["sealed"])
        node.unseal(cluster.keys[: node.seal_status()["t"]])
    cluster.await_active()
    return cluster


def image(original, copy, setting=""):
    """Copies the volume of a single node, which restarts, to the stopped cluster `copy`."""
    (node,), (other,) = original.nodes, copy.nodes
    node.stop()
    shutil.rmtree(other.data)
    shutil.copytree(node.data, other.data)
    text = other.config.read_text()
    other.config.write_text(text.replace("  node_id", f"  {setting}\n  node_id"))
    restart(node, original.keys[:3])
    return copy
