"""Logins with TLS client certificates, through a standby."""

import contextlib
import datetime
import ssl
import subprocess
from http.client import HTTPSConnection

import pytest
import requests
from certificates import PEM, Certificate
from conftest import running
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from runbooks import holdfast
from servers import Cluster, Node, free_port

SERVER_AUTH = "1.3.6.1.5.5.7.3.1"


@pytest.fixture(scope="module")
def secure(tmp_path_factory, tls):
    with running(
        Cluster(tmp_path_factory.mktemp("tls-cluster"), 2, tls=tls, performance_multiplier=4)
    ) as cluster:
        yield cluster.form()


class Method:
    def __init__(self, cluster, name):
        self.cluster, self.node, self.path = cluster, cluster.standbys()[0], f"auth/{name}"
        self.put(f"/sys/{self.path}", type="cert")

    def put(self, path, /, code=(200, 204), **body):
        path = path[1:] if path[0] == "/" else f"{self.path}/{path}"
        answer = self.send(path, None, self.cluster.root_token, **body)
        assert answer.status_code in code, answer.text
        return answer

    def trust(self, authority, role="web", **settings):
        self.put(f"certs/{role}", certificate=authority.certificate.read_text(), **settings)

    def send(self, path, /, client, token=None, **body):
        files = client and (str(client.certificate), str(client.key))
        url, headers = f"{self.node.address}/v1/{path}", {"X-Vault-Token": token}
        return requests.put(
            url, json=body, headers=headers, cert=files, verify=self.node.verify, timeout=30
        )

    def login(self, client, **body):
        return self.send(f"{self.path}/login", client, **body)

    def revoke(self, *certificates):
        now, signer = datetime.datetime.now(datetime.UTC), certificates[0]
        crl = x509.CertificateRevocationListBuilder(
            signer.subject, now, now + datetime.timedelta(1)
        )
        for each in certificates:
            entry = x509.RevokedCertificateBuilder(each.signed.serial_number, now)
            crl = crl.add_revoked_certificate(entry.build())
        self.put(
            "crls/main", crl=crl.sign(signer.private, hashes.SHA256()).public_bytes(PEM).decode()
        )


@pytest.fixture
def method(secure, tmp_path):
    return Method(secure, tmp_path.name.replace("_", "-").strip("-"))


@pytest.fixture
def ca(tmp_path):
    return Certificate(tmp_path / "ca", is_ca=True)


def test_only_a_current_certificate_of_the_authority_logs_in(method, ca, tmp_path):
    method.trust(ca, token_policies="web")
    client = Certificate(tmp_path / "app", ca)
    auth = method.login(client).json()["auth"]
    assert auth["policies"] == ["default", "web"] and auth["entity_id"]
    assert auth["metadata"]["common_name"] == "app"
    assert auth["metadata"]["serial_number"] == str(client.signed.serial_number)
    (tmp_path / "other").mkdir()
    namesake = Certificate(tmp_path / "other" / "ca", is_ca=True)
    for stranger in (None, namesake, Certificate(tmp_path / "forged", namesake)):
        assert method.login(stranger).status_code == 400
    assert not method.login(Certificate(tmp_path / "expired", ca, days=-1)).ok
    assert method.login(client, name="absent").status_code == 400


def test_intermediate_must_be_an_unrevoked_authority(method, ca, tmp_path):
    method.trust(ca)
    for is_ca in (False, True):
        middle = Certificate(tmp_path / "middle", ca, is_ca=is_ca)
        client = Certificate(tmp_path / "app", middle)
        assert not method.login(client).ok
        client.certificate.write_text(
            client.certificate.read_text() + middle.certificate.read_text()
        )
        assert method.login(client).ok == is_ca
    for link in (client, middle, ca):
        method.revoke(link)
        assert method.login(client).status_code == 400
    method.revoke(Certificate(tmp_path / "unrelated", ca))
    assert method.login(client).ok


@pytest.mark.parametrize(("usage", "is_allowed"), [("2.5.29.37.0", True), (SERVER_AUTH, False)])
def test_any_usage_includes_clients(method, ca, tmp_path, tls, usage, is_allowed):
    more = [(x509.ExtendedKeyUsage([x509.ObjectIdentifier(usage)]), False)]
    middle = Certificate(tmp_path / "middle", ca, is_ca=True, more=more)
    client = Certificate(tmp_path / "app", middle)
    client.certificate.write_text(client.certificate.read_text() + middle.certificate.read_text())
    method.trust(ca)
    assert method.login(client).ok == is_allowed

    node, port = Node("strict", tmp_path, tls=tls), free_port()
    with node.config.open("a") as config:
        config.write(
            f"""listener "tcp" {{ address = "127.0.0.1:{port}"
            tls_cert_file = "{tls.certificate}", tls_key_file = "{tls.key}"
            tls_client_ca_file = "{ca.certificate}", tls_require_and_verify_client_cert = true }}"""
        )
    options = {"cert": (client.certificate, client.key), "verify": tls.certificate, "timeout": 30}
    try:
        node.start()
        with contextlib.nullcontext() if is_allowed else pytest.raises(requests.ConnectionError):
            assert requests.get(f"https://127.0.0.1:{port}/v1/sys/init", **options).ok
    finally:
        node.kill()


def test_each_candidate_for_a_link_is_tried(method, ca, tmp_path):
    method.trust(ca)
    renewed = Certificate(tmp_path / "middle", ca, is_ca=True)
    client = Certificate(tmp_path / "app", renewed)
    other = Certificate(tmp_path / "other", is_ca=True)
    links = [
        Certificate(tmp_path / "middle", ca, is_ca=True, days=-1, private=renewed.private),
        Certificate(tmp_path / "middle", other, is_ca=True, private=renewed.private),
        Certificate(tmp_path / "middle", ca, is_ca=True),
    ]
    chain = [client, *links, renewed, ca]
    client.certificate.write_bytes(b"".join(it.signed.public_bytes(PEM) for it in chain))
    assert method.login(client).ok


@pytest.mark.beyond_openbao("words these differently")
def test_refusal_names_a_missing_issuer_or_an_unsupported_key(method, ca, tmp_path):
    method.trust(ca)
    omitted = Certificate(tmp_path / "omitted", ca, True)
    assert not method.login(Certificate(tmp_path / "app", omitted)).ok
    assert "CN=omitted" in method.cluster.await_active().log.read_text()
    weak = Certificate(tmp_path / "weak", is_ca=True, private=rsa.generate_private_key(65537, 1024))
    method.trust(weak)
    assert "1024 bits" in method.login(Certificate(tmp_path / "app", weak)).text


def test_role_constraints_select_the_role(method, ca, tmp_path):
    client = Certificate(tmp_path / "app", ca, name="app.example.com")
    for index, refusing in enumerate(
        [
            {"allowed_common_names": "db*"},
            {"allowed_names": "*.example.org"},
            {"allowed_dns_sans": "example.com"},
            {"allowed_email_sans": "*"},
            {"allowed_uri_sans": "*"},
            {"allowed_organizational_units": "*"},
            {"required_extensions": "1.2.3:*"},
        ]
    ):
        method.trust(ca, f"a{index}", **refusing)
    assert method.login(client).status_code == 400
    method.trust(ca, "b", allowed_common_names="a*", allowed_dns_sans="*.example.com")
    assert method.login(client).json()["auth"]["metadata"]["cert_name"] == "b"
    method.trust(client, "pinned")
    assert method.login(client).json()["auth"]["metadata"]["cert_name"] == "pinned"
    assert not method.login(
        Certificate(tmp_path / "app", ca, private=client.private), name="pinned"
    ).ok
    method.trust(ca, "far", token_bound_cidrs="192.0.2.0/24")
    assert method.login(client, name="far").status_code == 403


def test_renewal_needs_the_same_unrevoked_certificate(method, ca, tmp_path):
    method.trust(ca, token_ttl="1h")
    client, other = (Certificate(tmp_path / name, ca) for name in ("app", "other"))
    token = method.login(client).json()["auth"]["client_token"]

    def renews(presented):
        return method.send("auth/token/renew-self", presented, token).ok

    assert [renews(it) for it in (client, other, None)] == [True, False, False]
    method.revoke(client)
    assert not renews(client)
    method.put("config", disable_binding=True)
    assert renews(None)


UNKNOWN = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00"), True


def test_authority_must_be_allowed_to_issue(method, ca, tmp_path):
    signs_only = x509.KeyUsage(True, *[False] * 8), True
    for index, extension in enumerate(
        [signs_only, (x509.PolicyConstraints(0, None), False), UNKNOWN]
    ):
        middle = Certificate(tmp_path / "middle", ca, is_ca=True, more=[extension])
        client = Certificate(tmp_path / "app", middle)
        client.certificate.write_text(
            client.certificate.read_text() + middle.certificate.read_text()
        )
        method.trust(middle if index == 2 else ca)
        assert not method.login(client).ok, extension


@pytest.mark.beyond_openbao("ends the handshake")
def test_unusable_certificate_stops_only_a_login(method, ca, tmp_path):
    weak = Certificate(tmp_path / "weak", ca, private=rsa.generate_private_key(65537, 1024))
    odd = Certificate(tmp_path / "odd", ca, more=[UNKNOWN])
    method.trust(weak, "weak")
    method.trust(ca)
    for client in (weak, odd):
        context = ssl.create_default_context(cafile=method.node.verify)
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        context.load_cert_chain(client.certificate, client.key)
        connection = HTTPSConnection("127.0.0.1", method.node.port, context=context)
        connection.request("PUT", f"/v1/{method.path}/login")
        assert connection.getresponse().status == 400


def test_role_quota_counts_a_login_without_a_name(method, ca, tmp_path):
    method.trust(ca)
    method.put(
        "/sys/quotas/rate-limit/web", path=f"{method.path}/", role="web", rate=1, interval="1h"
    )
    client = Certificate(tmp_path / "app", ca)
    assert [method.login(client).status_code for _ in "ab"] == [200, 429]


def test_version_1_certificate_logs_in(method, ca, tmp_path):
    client = Certificate(tmp_path / "old", ca)
    script = "openssl req -new -key old.key -subj /CN=old"
    script += " | openssl x509 -req -CA ca.crt -CAkey ca.key -out old.crt"
    subprocess.run(script, shell=True, cwd=tmp_path, check=True, capture_output=True)
    method.trust(ca)
    assert method.login(client).json()["auth"]["metadata"]["common_name"] == "old"


@pytest.mark.beyond_openbao("has no such header or CLI, and supports OCSP")
def test_cli_logs_in_and_a_header_does_not(method, ca, tmp_path, tls):
    method.trust(ca)
    client = Certificate(tmp_path / "app", ca)
    files = [
        f"-ca-cert={tls.certificate}",
        f"-client-cert={client.certificate}",
        f"-client-key={client.key}",
    ]
    said = holdfast(
        "login", "-method=cert", f"-path={method.path}", "-no-store", *files, node=method.node
    )
    assert "token_meta_common_name" in said

    der = "".join(client.certificate.read_text().splitlines()[1:-1])
    for node in method.cluster.nodes:
        connection = HTTPSConnection(
            "127.0.0.1", node.port, context=ssl.create_default_context(cafile=tls.certificate)
        )
        connection.putrequest("PUT", f"/v1/{method.path}/login")
        for value in ("127.0.0.1", der):
            connection.putheader("x-holdfast-client-address", value)
        connection.endheaders()
        assert b"no client certificate" in connection.getresponse().read()
    assert "ocsp_enabled" in method.put("certs/web", (400,), ocsp_enabled=True).text
