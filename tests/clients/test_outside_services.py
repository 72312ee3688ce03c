"""Key services and object stores that throttle, fail or want other credentials. Every endpoint
is a double on loopback."""

import json
import signal
import socketserver
import subprocess
import tempfile
import threading

import pytest
import yaml
from certificates import Certificate
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from identities import Account, Double, decoded, encoded
from key_services import stanza
from replicas import form, post, save, with_seal
from servers import REPOSITORY, program_of
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("its cloud seals cannot be pointed at a double")
TOKEN = {"access_token": "granted", "expires_in": 3600}


class Service(Double):
    """Every key service and token endpoint at once. Its ciphertext is the plaintext."""

    def __init__(self, tls=None):
        self.failures, self.token = [], "granted"
        super().__init__(self.answer, tls)

    def answer(self, asked):
        if "token" in asked.path.lower() and "renew" not in asked.path:
            return 200, TOKEN | {"accessToken": "granted"}
        if self.failures:
            return self.failures.pop()
        shown = asked.headers.get("x-vault-token") or asked.headers["authorization"]
        if "renew" in asked.path or not (self.token in shown or shown.startswith("AWS4")):
            return 403, {}
        body = json.loads(asked.body)
        names = ("plaintext", "ciphertext", "Plaintext", "CiphertextBlob", "value")
        value = next(body[name] for name in names if name in body).removeprefix("vault:v1:")
        data = {"plaintext": value, "ciphertext": f"vault:v1:{value}"}
        versions = {"KeyId": "1", "name": "1", "kid": "k/1"}
        return 200, dict.fromkeys(names, value) | versions | {"data": data}

    def sign_ins(self):
        return [asked for asked in self.asked if "token" in asked.path.lower()]

    def seal(self, kind, **more):
        parameters = {
            "transit": {"address": self.address, "mount_path": "t", "key_name": "k"},
            "awskms": {"region": "eu-west-1", "kms_key_id": "k", "access_key": "A"},
            "gcpckms": {"project": "p", "region": "r", "key_ring": "r", "crypto_key": "k"},
            "azurekeyvault": {"vault_name": "v", "key_name": "k"},
        }[kind]
        parameters |= {"token": "granted"} if kind == "transit" else {"endpoint": self.address}
        parameters |= {"secret_key": "s"} if kind == "awskms" else {}
        return stanza(kind, **parameters | more)


@pytest.fixture
def service():
    with Service() as service:
        yield service


@pytest.fixture
def sealed(fresh_cluster, service, tmp_path):
    """Makes a one-node cluster under a seal. It finds no endpoint but the double."""

    def make(seal, formed=True, **environment):
        cluster = fresh_cluster(1, formed=False)
        cluster.nodes[0].environment = {
            "HOME": str(tmp_path),
            "AZURE_AUTHORITY_HOST": service.address,
            "AZURE_POD_IDENTITY_AUTHORITY_HOST": service.address,
            "GCE_METADATA_HOST": service.host,
            "AWS_METADATA_ENDPOINT": service.address,
            **{name: str(value) for name, value in environment.items()},
        }
        return form(cluster, seal, 1) if formed else with_seal(cluster.nodes[0], seal)

    return make


def settle(service):
    """Waits for the check of the key that follows an unseal."""
    counts = []

    def is_quiet():
        counts.append(len(service.asked))
        return counts[-20:] == counts[-1:] * 20

    await_that("the key service to be left alone", is_quiet)


@pytest.mark.parametrize(
    "kind, failure",
    [
        ("awskms", (400, {"__type": "ThrottlingException"})),
        ("azurekeyvault", (429, {}, {"Retry-After": 1})),
        ("gcpckms", (503, {})),
    ],
)
def test_save_makes_one_call_and_retries_it(sealed, service, kind, failure):
    cluster = sealed(service.seal(kind))
    settle(service)
    for failures, calls in [([], 1), ([failure], 2)]:
        service.failures, before = failures, len(service.asked)
        save(cluster)
        assert len(service.asked) - before == calls
    assert len(service.sign_ins()) == (kind != "awskms")


def test_google_key_may_be_inline(sealed, service):
    account = json.loads(Account().key) | {"token_uri": f"{service.address}/token"}
    sealed(service.seal("gcpckms", credentials_json=json.dumps(account)))
    assert "assertion" in service.sign_ins()[0].form()


def test_google_external_account_exchanges_its_token(sealed, service, tmp_path):
    (tmp_path / "subject").write_text("of-the-pod\n")
    account = {
        "type": "external_account",
        "audience": "pool",
        "subject_token_type": "jwt",
        "token_url": f"{service.address}/v1/token",
        "service_account_impersonation_url": f"{service.address}/a:generateAccessToken",
        "credential_source": {"file": str(tmp_path / "subject")},
    }
    (tmp_path / "account").write_text(json.dumps(account))
    sealed(service.seal("gcpckms", credentials=str(tmp_path / "account")))
    exchange, impersonation = service.sign_ins()
    assert exchange.form()["subject_token"] == "of-the-pod"
    assert impersonation.headers["authorization"] == "Bearer granted"


def test_azure_signs_in_with_a_certificate(sealed, service, tmp_path):
    own = Certificate(tmp_path / "app", private=rsa.generate_private_key(65537, 2048))
    pem = own.certificate.read_text() + own.key.read_text()
    sealed(service.seal("azurekeyvault", tenant_id="t", client_id="c", cert_bytes=pem))
    message, signature = service.sign_ins()[0].form()["client_assertion"].rsplit(".", 1)
    key = own.private.public_key()
    key.verify(decoded(signature), message.encode(), padding.PKCS1v15(), hashes.SHA256())
    header, claims = (json.loads(decoded(part)) for part in message.split("."))
    assert header["x5t"] == encoded(own.signed.fingerprint(hashes.SHA1()))
    assert (claims["sub"], claims["aud"]) == ("c", f"{service.address}/t/oauth2/v2.0/token")


def test_azure_uses_the_identity_endpoint(sealed, service):
    endpoint = {"IDENTITY_ENDPOINT": f"{service.address}/msi/token", "IDENTITY_HEADER": "proof"}
    sealed(service.seal("azurekeyvault"), **endpoint)
    (asked,) = service.sign_ins()
    assert (asked.path, asked.headers["x-identity-header"]) == ("/msi/token", "proof")


def test_unknown_key_is_an_error_if_it_could_select_credentials(sealed, service):
    node = sealed(service.seal("gcpckms", impersonate_service_account="a"), formed=False)
    command = [program_of("holdfast"), "server", f"-config={node.config}"]
    done = subprocess.run(
        command, env=node.environment, capture_output=True, text=True, timeout=20, check=False
    )
    assert done.returncode == 1 and "impersonate_service_account" in done.stderr
    sealed(service.seal("gcpckms", user_agent="a"))


def test_transit_over_a_unix_socket(sealed, service):
    handler = service.server.RequestHandlerClass
    with (
        tempfile.TemporaryDirectory() as directory,
        socketserver.ThreadingUnixStreamServer(f"{directory}/s", handler) as server,
    ):
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        seal = service.seal("transit", address=f"unix://{directory}/s", namespace="own")
        try:
            sealed(seal, VAULT_NAMESPACE="ambient")
        finally:
            server.shutdown()
    assert {asked.headers["x-vault-namespace"] for asked in service.asked} == {"own"}


@pytest.mark.parametrize("name", [None, "holdfast"])
def test_transit_with_a_ca_directory_and_the_variables_of_the_chart(sealed, tmp_path, name):
    values = yaml.safe_load((REPOSITORY / "src/packaging/kubernetes/values.yaml").read_text())
    server_name = values["server"]["extraEnvironmentVars"]["BAO_TLS_SERVER_NAME"]
    (tmp_path / "trusted").mkdir()
    authority = Certificate(tmp_path / "trusted" / "ca", is_ca=True)
    with Service(Certificate(tmp_path / "leaf", authority, name=name)) as service:
        trusted = tmp_path / "trusted"
        sealed(service.seal("transit"), VAULT_CAPATH=trusted, BAO_TLS_SERVER_NAME=server_name)


def test_transit_token_is_renewed_once_and_replaced_on_sighup(sealed, service):
    cluster = sealed(service.seal("transit"))
    node, renewals = cluster.nodes[0], lambda: [it for it in service.asked if "renew" in it.path]
    settle(service)
    assert len(renewals()) == 1
    service.token = "second"
    with_seal(node, service.seal("transit", token="second")).process.send_signal(signal.SIGHUP)
    await_that("the new token to be tried", lambda: len(renewals()) == 2)
    save(cluster)
    with_seal(node, service.seal("transit", key_name="other")).process.send_signal(signal.SIGHUP)
    await_that("a warning", lambda: "names another key" in node.log.read_text())
    save(cluster)
    assert not [asked for asked in service.asked if asked.path.endswith("/other")]


def test_join_accepts_a_wildcard_above_one_label(fresh_cluster, tmp_path):
    authority = Certificate(tmp_path / "ca", is_ca=True)
    leaf = Certificate(tmp_path / "leaf", authority, name="*.vault-internal")
    with Double(lambda _: (400, {"errors": ["reached"]}), leaf) as leader:
        (node,) = fresh_cluster(1, formed=False).nodes
        body = {"leader_api_addr": leader.address, "leader_tls_servername": "a.vault-internal"}
        body["leader_ca_cert"] = authority.certificate.read_text()
        assert "reached" in node.start().request("POST", "sys/storage/raft/join", json=body).text


def test_retention_deletes_singly_and_its_failures_count(fresh_cluster):
    objects, may_delete = {}, threading.Event()

    def bucket(asked):
        headers = {"ETag": "1", "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        match asked.method:
            case "POST" if "delete" in asked.query:
                return 501, b""
            case "POST":
                return 200, b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>"
            case "PUT":
                objects[asked.path] = asked.body
            case "DELETE" if not may_delete.is_set():
                return 403, b""
            case "DELETE":
                del objects[asked.path]
        return 200, objects[asked.path] if asked.method == "GET" else b"", headers

    cluster, path = fresh_cluster(1), "sys/storage/raft/snapshot-auto"

    def status():
        return cluster.nodes[0].read(f"{path}/status/s3", cluster.root_token)

    with Double(bucket) as s3:
        place = {"aws_s3_bucket": "b", "aws_s3_region": "eu-west-1", "aws_s3_endpoint": s3.address}
        place |= {"aws_access_key_id": "A", "aws_secret_access_key": "s", "path_prefix": "p"}
        post(cluster, f"{path}/config/s3", storage_type="aws-s3", interval=1, retain=1, **place)
        await_that("failures to count", lambda: status()["consecutive_errors"] >= 2)
        assert status()["last_snapshot_error"] == "" and "403" in status()["retention_error"]
        may_delete.set()
        await_that("deletes", lambda: status()["consecutive_errors"] == 0 and len(objects) == 1)
