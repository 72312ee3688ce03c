"""What needs a real Vault beyond `test_import.py`. `make vault` installs it."""

import json
import re

import pytest
import replicas
import requests
from servers import free_port, start_process
from sessions import root_of
from streams import grant, subscriber, summary
from test_auto_unseal import save
from test_drill import drill
from test_migration import migrate, raft
from waiting import await_that


def test_file_storage_migrates(fresh_cluster, tmp_path):
    vault, target = (fresh_cluster(1, formed=False, kind=kind) for kind in ("vault", "holdfast"))
    old, new = vault.nodes[0], target.nodes[0]
    stanza = f'"file" {{ path = "{old.data}" }}\n'
    text = re.sub(r'"raft" {.*?}\n', stanza, old.config.read_text(), count=1, flags=re.DOTALL)
    old.config.write_text(text)
    old.start()
    vault.initialise(1, 1)
    old.unseal(vault.keys)
    vault.mount_kv()
    paths = ["kv/a", "kv/_b/_c", "kv/d e/ü.temp"]
    for path in paths:
        old.request("PUT", path, vault.root_token, json={"at": path}).raise_for_status()
    old.stop()
    migrate(tmp_path, f"storage_source {stanza}" + raft("destination", new))
    new.start().unseal(vault.keys)
    assert [new.read(path, vault.root_token)["at"] for path in paths] == paths


PROXY = """vault {{ address = "{address}" }}
listener "tcp" {{
  address = "127.0.0.1:{port}"
  tls_disable = true
}}
cache {{ cache_static_secrets = true }}
api_proxy {{ use_auto_auth_token = true }}
auto_auth {{
  method "token_file" {{ config {{ token_file_path = "{token}" }} }}
}}
"""


def test_proxy_caches_secrets_and_follows_their_changes(fresh_cluster, tmp_path):
    cluster, port = fresh_cluster(1), free_port()
    root, node = root_of(cluster), cluster.nodes[0]
    cluster.mount_kv()
    root.mount_versioned("v2")
    rights = '"read", "list", "subscribe"'
    rules = grant("kv/*", capabilities=rights) + grant("v2/*", capabilities=rights)
    (token := tmp_path / "token").write_text(subscriber(root, "proxy", rules).token)
    config, log = tmp_path / "proxy.hcl", tmp_path / "proxy.log"
    config.write_text(PROXY.format(address=node.address, port=port, token=token))

    def await_cached(path, value):
        def is_cached():
            answer = requests.get(f"http://127.0.0.1:{port}/v1/{path}", timeout=30)
            if value is None:
                return answer.status_code == 404
            data = answer.json()["data"]["data"]
            return answer.headers["X-Cache"] == "HIT" and data == {"a": value}

        await_that(f"{path} = {value} in the cache", is_cached, 30)

    def change(value):
        for path in ("kv/a", "v2/data/a"):
            root.put(path, data={"a": value})
            await_cached(path, value)

    with log.open("wb") as output:
        process = start_process(["vault", "proxy", f"-config={config}"], output)
    try:
        change(1)
        snapshot = root.snapshot()
        change(2)
        replicas.restore(cluster, snapshot)
        await_cached("kv/a", 1)
        replicas.restart(node, cluster.keys[:3])
        change(3)
        for method, path, body in [
            ("DELETE", "v2/data/a", None),
            ("PUT", "v2/destroy/a", {"versions": [3]}),
            ("DELETE", "v2/metadata/a", None),
        ]:
            root.ok(method, path, body)
            await_cached("v2/data/a", None)
            change(4)
        root.ok("DELETE", "sys/mounts/kv")
        await_cached("kv/a", None)
    finally:
        process.kill()
        process.wait()
        print(log.read_text())


def test_drill_finds_vaults_snapshot_usable(fresh_cluster, tmp_path):
    vault = fresh_cluster(1, formed=False, kind="vault").form(1, 1)
    assert "usable:" in drill(tmp_path, save(vault), keys=vault.keys)


@pytest.mark.parametrize("is_secure", [False, True])
def test_vaults_client_subscribes_to_events(fresh_cluster, tmp_path, tls, is_secure):
    cluster = replicas.form(fresh_cluster(1, formed=False, tls=tls if is_secure else None))
    output, address = tmp_path / "events", cluster.nodes[0].address
    command = ["vault", "events", "subscribe", f"-address={address}", f"-ca-cert={tls.certificate}"]
    with output.open("wb") as log:
        client = start_process([*command, "kv*"], log, {"VAULT_TOKEN": cluster.root_token})
    await_that("an event", lambda: replicas.post(cluster, "kv/a", a=1) or output.read_text())
    replicas.post(cluster, "sys/seal")
    client.wait(30)
    *events, end = output.read_text().splitlines()
    assert {summary(json.loads(line)) for line in events} == {("kv-v1/write", "kv/a")}
    assert "the node is sealed; after=" in end
