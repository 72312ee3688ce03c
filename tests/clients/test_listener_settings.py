"""Listener and process settings have the effect that they promise."""

import http.client
import json
import pathlib
import shutil
import socket
import ssl
import struct

import pytest
from servers import Node, Tls
from waiting import await_that


def append(node, text):
    node.config.write_text(node.config.read_text() + text + "\n")


@pytest.fixture
def start(tmp_path):
    nodes = []

    def started(top="", tls=None, **listener):
        nodes.append(Node(f"n{len(nodes)}", tmp_path, tls=tls))
        nodes[-1].listener(**listener)
        append(nodes[-1], top)
        return nodes[-1].start()

    yield started
    for node in nodes:
        node.kill()


def connect(node, prefix=b"", source="127.0.0.1", host="127.0.0.1"):
    stream = socket.create_connection((host, node.port), 30, (source, 0))
    stream.sendall(prefix)
    return stream


def status(stream, path="/v1/sys/init", headers=None, method="GET", body=None):
    """The response's status, or None if the server closed the connection."""
    connection = http.client.HTTPConnection("localhost")
    connection.sock = stream
    with stream:
        try:
            connection.request(method, path, body, headers or {})
            return connection.getresponse().status
        except ConnectionError:
            return None


def proxy_v1(client):
    return f"PROXY TCP4 {client} 10.0.0.1 1 2\r\n".encode()


def proxy_v2(client):
    padding = b"\x04\x00\x02\x00\x00"
    payload = socket.inet_aton(client) + bytes(8) + padding
    return b"\r\n\r\n\0\r\nQUIT\n\x21\x11" + struct.pack(">H", len(payload)) + payload


def second_listener(node, settings):
    address = f'address = "127.0.0.2:{node.port}"'
    return f'listener "tcp" {{\n{address}\ntls_disable = true\n{settings}\n}}'


def restart_with_second_listener(node, settings):
    node.kill()
    append(node, second_listener(node, settings))
    return node.start()


def test_bound_token_sees_the_client_behind_proxies_and_standbys(fresh_cluster):
    cluster = fresh_cluster(2, formed=False, server_stabilization_time=1)
    for node in cluster.nodes:
        node.listener(
            proxy_protocol_behavior="allow_authorized",
            proxy_protocol_authorized_addrs="127.0.0.1",
            x_forwarded_for_authorized_addrs=["127.0.0.1/32", "10.9.9.9"],
            x_forwarded_for_hop_skips=1,
        )
    active, root = cluster.form().await_active(), cluster.root_token
    role = {"token_bound_cidrs": ["10.1.1.1", "127.0.0.7"]}
    active.request("POST", "auth/token/roles/bound", root, json=role).raise_for_status()
    created = active.request("POST", "auth/token/create/bound", root, json={"ttl": "1h"})
    token = {"X-Vault-Token": created.json()["auth"]["client_token"]}
    chain = {"X-Forwarded-For": "10.2.2.2, 10.1.1.1, 10.3.3.3"}
    for node in cluster.nodes:
        for prefix, source, headers, expected in [
            (b"", "127.0.0.7", {}, 204),
            (b"", "127.0.0.1", {"X-Holdfast-Client-Address": "10.1.1.1"}, 403),
            (proxy_v1("10.1.1.1"), "127.0.0.1", {}, 204),
            (proxy_v2("10.1.1.1"), "127.0.0.1", {}, 204),
            (proxy_v2("10.1.1.2"), "127.0.0.1", {}, 403),
            (proxy_v1("10.1.1.1"), "127.0.0.3", {}, 403),
            (b"", "127.0.0.1", chain, 204),
            (b"", "127.0.0.3", chain, 403),
            (proxy_v1("10.9.9.9"), "127.0.0.1", chain, 204),
            (proxy_v1("10.9.9.8"), "127.0.0.1", chain, 403),
            (b"", "127.0.0.1", {"X-Forwarded-For": "10.1.1.1"}, 400),
        ]:
            stream = connect(node, prefix, source)
            found = status(stream, "/v1/cubbyhole/a", token | headers, "PUT", b'{"a":1}')
            assert found == expected, (node.name, prefix, source, headers)


@pytest.mark.beyond_openbao("it responds to some malformed headers")
def test_proxy_protocol_drops_unauthorized_peers_and_malformed_headers(start):
    node = start(
        proxy_protocol_behavior="deny_unauthorized", proxy_protocol_authorized_addrs="127.0.0.1"
    )
    assert status(connect(node, source="127.0.0.3")) is None
    for header in [b"PROXY \xff\r\n", b"PROXY " + b"x" * 200, proxy_v1("1.2.3")]:
        assert status(connect(node, header)) is None
    for header in [b"PROXY UNKNOWN\r\n", b"PROXY TCP6 ::2 ::1 1 2\r\n", proxy_v2("10.0.0.1")]:
        assert status(connect(node, header)) == 200


def test_forwarded_for_rejections(start):
    node = restart_with_second_listener(
        start(),
        'x_forwarded_for_authorized_addrs = "127.0.0.1"\n'
        "x_forwarded_for_reject_not_present = true\nx_forwarded_for_reject_not_authorized = true",
    )
    chain = {"X-Forwarded-For": "10.1.1.1"}
    assert status(connect(node, host="127.0.0.2"), headers=chain) == 200
    assert status(connect(node, host="127.0.0.2")) == 400
    assert status(connect(node, host="127.0.0.2", source="127.0.0.3"), headers=chain) == 400


@pytest.mark.beyond_openbao("only its agent requires the header")
def test_metrics_path_and_required_header(start):
    node = restart_with_second_listener(
        start(),
        'require_request_header = true\ntelemetry {\nmetrics_only = true\nmetrics_path = "/m"\n'
        "unauthenticated_metrics_access = true\n}",
    )
    assert status(connect(node, host="127.0.0.2"), "/m") == 412
    for path, expected in [("/m?format=prometheus", 200), ("/v1/sys/metrics", 404)]:
        stream = connect(node, host="127.0.0.2")
        assert status(stream, path, {"X-Vault-Request": "true"}) == expected


def test_most_specific_custom_header_wins(start):
    node = start()
    node.kill()
    headers = """custom_response_headers {
        "default" = { "X-A" = ["a", "b"] }
        "4xx" = { "x-a" = ["class"] }
        "405" = { "X-A" = ["code"] }
    }\ntls_disable"""
    node.config.write_text(node.config.read_text().replace("tls_disable", headers))
    node.start()
    assert node.request("GET", "sys/init").headers["X-A"] == "a; b"
    assert node.request("PUT", "sys/unseal", data="{").headers["X-A"] == "class"
    assert node.request("GET", "sys/unseal").headers["X-A"] == "code"


def test_json_limits_and_zero_timeouts(start):
    node = start(
        max_request_json_strings=4,
        max_request_json_memory=1000,
        http_read_timeout="0",
        http_read_header_timeout="0",
    )
    for value, is_refused in [(['"'] * 3, False), (["a"] * 4, True), ([1] * 50, True)]:
        answer = node.request("PUT", "sys/unseal", json={"a": value})
        assert ("high complexity" in answer.text) == is_refused, answer.text


@pytest.mark.beyond_openbao("it has no redaction and does not time out a pending body")
def test_redaction_and_request_duration(start):
    node = start('default_max_request_duration = "1s"', redact_version=True)
    for path in ["sys/health", "sys/seal%2Dstatus"]:
        assert node.request("GET", path).json()["version"] == ""
    assert status(connect(node), "/v1/sys/unseal", {"Content-Length": "9"}, "PUT") == 500


@pytest.mark.beyond_openbao("it has no redaction and no join status")
def test_join_status_redacts_the_cluster_address(start):
    node = start(redact_addresses=True)
    shares = {"secret_shares": 1, "secret_threshold": 1}
    node.unseal(node.request("PUT", "sys/init", json=shares).json()["keys"])
    assert node.request("GET", "sys/storage/raft/join/status").json()["cluster_addr"] == ""


def test_tls_parameters_behind_a_proxy_and_automatic_reload(start, tls, tmp_path):
    own = Tls(tmp_path / "tls")
    node = start(
        tls=own,
        tls_max_version="tls12",
        tls_cipher_suites="TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        tls_key_exchange_preferences=["CurveP256"],
        tls_client_ca_file=str(own.certificate),
        tls_auto_reload=True,
        tls_auto_reload_interval="1s",
        proxy_protocol_behavior="use_always",
    )
    context = ssl.create_default_context(cafile=own.certificate)
    # The CA file did not sign this client certificate.
    context.load_cert_chain(tls.certificate, tls.key)
    stream = context.wrap_socket(connect(node, proxy_v2("10.0.0.1")), server_hostname="localhost")
    assert stream.cipher()[:2] == ("ECDHE-ECDSA-CHACHA20-POLY1305", "TLSv1.2")
    assert status(stream) == 200
    context.set_ecdh_curve("secp384r1")
    with pytest.raises(ssl.SSLError):
        context.wrap_socket(connect(node), server_hostname="localhost")
    shutil.copy(tls.key, own.key)
    shutil.copy(tls.certificate, own.certificate)
    await_that("the new certificate", lambda: node.health() == 501)


@pytest.mark.beyond_openbao("it applies socket_mode only together with a user and a group")
def test_unix_listener_survives_a_crash(start, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node = start('listener "unix" {\naddress = "api.sock"\nsocket_mode = "0600"\n}')
    node.kill()
    node.start()
    assert (tmp_path / "api.sock").stat().st_mode & 0o777 == 0o600
    stream = socket.socket(socket.AF_UNIX)
    stream.connect("api.sock")
    assert status(stream) == 200
    node.stop()
    assert not (tmp_path / "api.sock").exists()


def test_joiner_reaches_the_cluster_port_of_a_second_listener(fresh_cluster):
    cluster = fresh_cluster(2, formed=False, server_stabilization_time=1)
    for node in cluster.nodes:
        address = f"127.0.0.2:{node.cluster_port}"
        append(node, second_listener(node, f'cluster_address = "{address}"'))
        append(node, f'cluster_addr = "https://{address}"')
    assert len(cluster.form().servers()) == 2


@pytest.mark.beyond_openbao("it has no disable_core_dumps")
def test_log_file_rotates_and_core_dumps_are_off(start, tmp_path):
    (tmp_path / "node-2.log").write_text("another server's log")
    node = start(
        f'log_file = "{tmp_path}/node.log"\nlog_format = "json"\nlog_rotate_bytes = 1\n'
        "log_rotate_max_files = 2\ndisable_core_dumps = true"
    )
    limits = pathlib.Path(f"/proc/{node.process.pid}/limits").read_text()
    assert "core file size 0 0 " in " ".join(limits.split())
    node.stop()
    assert json.loads((tmp_path / "node.log").read_text())["fields"]["message"] == "stopped"
    assert len(list(tmp_path.glob("node-??*.log"))) == 2
    assert (tmp_path / "node-2.log").exists()


def test_response_headers_may_hold_any_text(start):
    node = start()
    node.kill()
    headers = 'custom_response_headers { "default" = { "X-Site" = ["Zürich"] } }\ntls_disable'
    node.config.write_text(node.config.read_text().replace("tls_disable", headers))
    node.start()
    assert node.request("GET", "sys/init").headers["X-Site"].encode("latin-1").decode() == "Zürich"
    with connect(node, "GET /v1//kv/é HTTP/1.1\r\nHost: a\r\n\r\n".encode()) as stream:
        assert stream.recv(12) == b"HTTP/1.1 307"
