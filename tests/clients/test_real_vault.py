"""What needs a real Vault beyond `test_import.py`. `make vault` installs it."""

import json
import re

import pytest
import replicas
from servers import start_process
from streams import summary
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
