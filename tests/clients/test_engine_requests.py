"""What the server does around an engine's request: wrapping, token uses, audit and turns."""

import base64
import json
import socket
import subprocess
import time

import pytest
from floods import compact, request
from runbooks import holdfast
from servers import BAO
from sessions import Session, mount, root_of
from test_pki import authority, openssl
from waiting import await_that


def test_response_with_an_error_status_is_wrapped_too(cluster):
    root = root_of(cluster)
    path, secret = mount(root, "transit"), base64.b64encode(b"secret").decode()
    good = root.put(f"{path}/encrypt/k", plaintext=secret)["ciphertext"]
    batch = {"batch_input": [{"ciphertext": good}, {"ciphertext": "bad"}]}
    headers = {"X-Vault-Wrap-TTL": "1m"}
    answer = root.node.request("PUT", f"{path}/decrypt/k", root.token, json=batch, headers=headers)
    assert answer.status_code == 200 and secret not in answer.text
    opened = Session(root.node, answer.json()["wrap_info"]["token"]).send(
        "PUT", "sys/wrapping/unwrap"
    )
    assert opened.status_code == 400
    assert opened.json()["data"]["batch_results"][0]["plaintext"] == secret


def test_last_use_of_a_token_outlasts_slow_work(cluster):
    root = root_of(cluster)
    path, _ = authority(root)
    root.put(f"{path}/roles/slow", allow_any_name=True, key_bits=4096, ttl="1h")
    policy = root.policy({f"{path}/issue/slow": ["update"]})
    for _ in range(4):
        auth = root.put("auth/token/create", policies=[policy], num_uses=1)
        once = Session(root.node, auth["client_token"])
        statuses = [once.status("PUT", f"{path}/issue/slow", {"common_name": "a"}) for _ in "ab"]
        assert statuses == [200, 403]
    await_that(
        "its revocation",
        lambda: auth["accessor"] not in root.ok("LIST", "auth/token/accessors")["keys"],
    )


def test_audit_record_names_the_lease(fresh_cluster, tmp_path):
    cluster, log = fresh_cluster(1, formed=False), tmp_path / "audit.log"
    (node,) = cluster.nodes
    device = f'audit "file" "log" {{ options {{ file_path = "{log}" }} }}\n'
    node.config.write_text(node.config.read_text() + device)
    root = root_of(cluster.form(1, 1))
    path, _ = authority(root)
    root.put(
        f"{path}/roles/leased", allow_any_name=True, key_type="ec", ttl="1h", generate_lease=True
    )
    lease = root.send("PUT", f"{path}/issue/leased", {"common_name": "a"}).json()["lease_id"]
    records = map(json.loads, log.read_text().splitlines())
    assert {"lease_id": lease} in [it.get("response", {}).get("secret") for it in records]


def cpu_seconds(node):
    with open(f"/proc/{node.process.pid}/stat") as file:
        return sum(map(int, file.read().split()[13:15])) / 100


@pytest.mark.beyond_openbao("finishes every batch")
@pytest.mark.parametrize("route", ["sign", "decrypt"])
def test_batches_give_way_and_stop_when_their_clients_go(fresh_cluster, route):
    cluster = fresh_cluster(2)
    root = root_of(cluster)
    path = mount(root, "transit")
    root.put(f"{path}/keys/k", type="rsa-4096")
    item = root.put(f"{path}/encrypt/k", plaintext="") if route == "decrypt" else {"input": ""}
    sent = request("POST", f"{path}/{route}/k", compact({"batch_input": [item] * 900}), root.token)
    # A request for a wrapped response is forwarded.
    forwarded = sent.replace(b"\r\n", b"\r\nX-Vault-Wrap-TTL: 60\r\n", 1)
    connections = [socket.create_connection(("127.0.0.1", root.node.port)) for _ in range(24)]
    for number, connection in enumerate(connections):
        connection.sendall(forwarded if number % 2 else sent)

    def is_idle():
        before = sum(map(cpu_seconds, cluster.nodes))
        time.sleep(1)
        return sum(map(cpu_seconds, cluster.nodes)) - before < 0.15

    assert not is_idle()
    for node in cluster.nodes:
        Session(node, root.token).put(f"{path}/sign/k", input="")
    for connection in connections:
        connection.setblocking(False)
        with connection, pytest.raises(BlockingIOError):
            connection.recv(1)
    await_that("the work to stop", is_idle, 10)


def test_pki_health_check_and_plugin_reload_work(cluster):
    root = root_of(cluster)
    path, _ = authority(root)
    environment = {"BAO_ADDR": root.node.address, "BAO_TOKEN": root.token}
    command = [BAO, "pki", "health-check", "-format=json", path]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert "ca_validity_period" in json.loads(done.stdout or "{}"), done.stderr
    assert root.put("sys/plugins/reload/backend", mounts=[path])["reload_id"]
    assert root.status("PUT", "sys/plugins/reload/backend", {"mounts": ["absent"]}) >= 400


@pytest.mark.beyond_openbao("words these differently")
def test_files_of_plain_openssl_work_or_get_the_reason(cluster, tmp_path):
    root = root_of(cluster)
    path = mount(root, "pki")

    def make(name, arguments):
        openssl(*f"{arguments} -out {name}".split(), cwd=tmp_path)
        return (tmp_path / name).read_text(errors="replace")

    bundle = make("key", "genrsa") + make("ca", "req -x509 -key key -subj /CN=ca")
    assert "cRLSign" in root.send("PUT", f"{path}/config/ca", {"pem_bundle": bundle}).text
    root.put(f"{path}/roles/any", allow_any_name=True, ttl="1h")
    request = "req -new -key key -subj /CN=a"
    issued = root.put(f"{path}/sign/any", csr=make("csr", f"{request} -sha1"))
    assert (
        "cRLSign" in root.send("PUT", f"{path}/revoke", {"certificate": issued["certificate"]}).text
    )
    for route, body in [
        ("sign/any", {"csr": make("md5", f"{request} -md5")}),
        ("revoke", {"certificate": make("old", "x509 -req -in csr -CA ca -CAkey key -sha1")}),
    ]:
        assert "does not support" in root.send("PUT", f"{path}/{route}", body).text
    make("der", f"{request} -outform DER")
    arguments = ("write", f"{path}/sign/any", f"csr=@{tmp_path / 'der'}")
    assert "DER" in holdfast(*arguments, node=root.node, token=root.token, code=1)
