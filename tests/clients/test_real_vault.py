"""What needs a real Vault beyond `test_import.py`. `make vault` installs it."""

import re

from test_auto_unseal import save
from test_drill import drill
from test_migration import migrate, raft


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
