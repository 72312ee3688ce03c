"""Outbound connections: trust store, proxy, AWS identities and upload checksums."""

import base64
import hashlib
import select
import shutil
import socket
import socketserver
import threading

import pytest
from identities import NOT_FOUND, TOKEN_OF_POD, Double, roles_of_amazon
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no join status or automated snapshots")


@pytest.fixture
def start(fresh_cluster, tmp_path):
    """Makes an unformed one-node cluster whose AWS endpoints are all local."""
    with Double(lambda _: NOT_FOUND) as nothing:

        def make(**environment):
            cluster = fresh_cluster(size=1, formed=False)
            cluster.nodes[0].environment = {
                "HOME": str(tmp_path),
                "NO_PROXY": "exempt.invalid",
                "AWS_METADATA_ENDPOINT": nothing.address,
                "AWS_EC2_METADATA_SERVICE_ENDPOINT": nothing.address,
                "AWS_ENDPOINT_URL_STS": nothing.address,
                **{name: str(value) for name, value in environment.items()},
            }
            return cluster

        yield make


def join(node, **body):
    return node.request("POST", "sys/storage/raft/join", json=body)


def test_join_trusts_certificates_in_ssl_cert_dir(start, fresh_cluster, tls, tmp_path):
    [leader] = fresh_cluster(size=1, tls=tls).nodes
    trusted = tmp_path / "trusted"
    trusted.mkdir()
    (trusted / "README").write_text("not a certificate")
    node = start(SSL_CERT_DIR=f"{tmp_path}/missing:{trusted}").nodes[0].start()
    assert not join(node, leader_api_addr=leader.address).ok
    shutil.copy(tls.certificate, trusted)
    assert join(node, leader_api_addr=leader.address).ok


def test_join_tunnels_through_https_proxy(start, fresh_cluster, tls):
    [leader] = fresh_cluster(size=1, tls=tls).nodes
    heads = []

    class Proxy(socketserver.StreamRequestHandler):
        def handle(self):
            head = b""
            while (line := self.rfile.readline()).strip():
                head += line
            heads.append(head)
            if not head.startswith(b"CONNECT leader.invalid:8200 "):
                self.wfile.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")
                return
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            with socket.create_connection(("127.0.0.1", leader.port)) as upstream:
                other = {upstream: self.request, self.request: upstream}
                while data := (ready := select.select(list(other), [], [])[0][0]).recv(65536):
                    other[ready].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Proxy) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            url = f"http://user:s3cret@127.0.0.1:{proxy.server_address[1]}"
            node = start(HTTPS_PROXY=url, SSL_CERT_FILE=tls.certificate).nodes[0].start()
            refused = join(node, leader_api_addr="https://other.invalid")
            status = node.request("GET", "sys/storage/raft/join/status")
            shown = refused.text + status.text + node.log.read_text()
            assert "the proxy returned 403" in shown and "s3cret" not in shown
            address = "https://leader.invalid:8200"
            assert not join(node, leader_api_addr=address).ok, "the name is still verified"
            assert join(node, leader_api_addr=address, leader_tls_servername="localhost").ok
            assert base64.b64encode(b"user:s3cret") in heads[-1]
        finally:
            proxy.shutdown()


def test_discovery_signs_with_a_web_identity(start, tls, tmp_path):
    (tmp_path / "token").write_text(TOKEN_OF_POD)
    with (
        Double(roles_of_amazon("ASIAPOD", "s3cret", TOKEN_OF_POD), tls) as sts,
        Double(lambda _: (200, b"<Response></Response>")) as ec2,
    ):
        [node] = start(
            SSL_CERT_FILE=tls.certificate,
            AWS_WEB_IDENTITY_TOKEN_FILE=tmp_path / "token",
            AWS_ROLE_ARN="arn:aws:iam::123456789012:role/join",
            AWS_ENDPOINT_URL_STS=sts.address,
            AWS_ENDPOINT_URL_EC2=ec2.address,
        ).nodes
        text = "provider=aws region=eu-west-1 tag_key=a tag_value=b"
        join(node.start(), auto_join=text)
        assert "Credential=ASIAPOD/" in ec2.asked[0].headers["authorization"]
        (tmp_path / "token").write_text("a-revoked-token")
        shown = join(node, auto_join=text).text + node.log.read_text()
        shown += node.request("GET", "sys/storage/raft/join/status").text
        assert "InvalidIdentityToken" in shown and "a-revoked-token" not in shown


@pytest.mark.parametrize("when", ["", "when_required"])
def test_s3_upload_uses_the_profile_and_carries_checksums(start, tmp_path, when):
    keys = tmp_path / "keys"
    keys.write_text("[backup]\naws_access_key_id = AKIAFILE\naws_secret_access_key = s\n")
    cluster = start(
        AWS_SHARED_CREDENTIALS_FILE=keys,
        AWS_PROFILE="backup",
        AWS_REQUEST_CHECKSUM_CALCULATION=when,
    ).form()
    with Double(lambda _: (200, b"<Result><UploadId>1</UploadId></Result>")) as s3:
        schedule = {
            "interval": 3600,
            "storage_type": "aws-s3",
            "path_prefix": "p",
            "aws_s3_bucket": "b",
            "aws_s3_region": "eu-west-1",
            "aws_s3_endpoint": s3.address,
        }
        path = "sys/storage/raft/snapshot-auto/config/s3"
        assert cluster.nodes[0].request("POST", path, cluster.root_token, json=schedule).ok
        part, *_ = await_that("a part", lambda: [it for it in s3.asked if it.method == "PUT"])
    assert "Credential=AKIAFILE/" in part.headers["authorization"]
    checksum = base64.b64encode(hashlib.sha256(part.body).digest()).decode()
    assert part.headers.get("x-amz-checksum-sha256") == (None if when else checksum)
