"""Runs the DR runbook's commands as they are printed. `make dr-runbook` installs Vault's CLI."""

import os
import re
import subprocess

import pytest
from replicas import await_sync, post, read, restart, status
from servers import REPOSITORY, program_of

RUNBOOK = REPOSITORY / "docs" / "operating" / "disaster-recovery.md"


@pytest.mark.parametrize("client", [program_of("holdfast"), "vault"], ids=["holdfast", "vault"])
def test_failover_and_failback(fresh_cluster, tmp_path, client):
    east, west = fresh_cluster(1), fresh_cluster(3)
    east.mount_kv()
    sections = {
        section.split("\n")[0]: "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
        for section in RUNBOOK.read_text().split("\n## ")
    }
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(tmp_path),
        "EAST": east.nodes[0].address,
        "WEST": west.nodes[1].address,
        "VAULT_ADDR": east.nodes[0].address,
        "VAULT_TOKEN": east.root_token,
        "WEST_ROOT_TOKEN": west.root_token,
        "KEY_SHARES": " ".join(east.keys[:3]),
        "OLD_NODE": "node3",
    }
    (tmp_path / "shell").write_text(f'holdfast() {{ command "{client}" "$@"; }}')

    def run(title):
        """Variables and functions carry over, as in one shell."""
        save = "(export -p | grep '^declare -x'; declare -f) > shell"
        script = f". ./shell\n{sections.pop(title)}\n{save}"
        command = ["bash", "-aeu", "-o", "pipefail", "-c", script]
        subprocess.run(command, env=environment, cwd=tmp_path, check=True, timeout=120)

    run("Set up")
    west.root_token = east.root_token
    run("Create an operation token")
    run("Manage the secondary's members")
    west.nodes[2].kill()
    post(east, "kv/before", v=1)
    await_sync(east, west)
    east.stop_all()
    run("Fail over")
    assert sorted(west.servers()) == ["node1", "node2"]
    post(west, "kv/during", v=1)
    restart(east.nodes[0], east.keys[:3])
    post(east, "kv/diverged", v=1)
    run("Rejoin the old primary")
    run("Fail back")
    assert read(east, "kv?list=true")["keys"] == ["before", "during"]
    assert (status(east)["mode"], await_sync(east, west)["mode"]) == ("primary", "secondary")
    assert not any(sections.values()), "the runbook has commands that were not run"
