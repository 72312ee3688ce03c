"""Runs the DR runbook's commands as they are printed. `make dr-runbook` installs Vault's CLI."""

import re

import pytest
from replicas import await_sync, post, read, restart, status
from runbooks import Runbook
from servers import program_of


def row(name, table):
    return re.search(rf"^{name}  +(\S+)", table, re.MULTILINE)[1]


def generate_token(runbook, keys):
    block = ("Create an operation token", 1)
    attempt = runbook.run(*block, line=0)
    last = runbook.enter_keys(keys, *block, line=1, NONCE=row("Nonce", attempt))
    encoded, otp = row("Encoded Token", last), row("OTP", attempt)
    return runbook.run(*block, line=2, ENCODED=encoded, OTP=otp).strip()


@pytest.mark.parametrize("client", [program_of("holdfast"), "vault"], ids=["holdfast", "vault"])
def test_failover_and_failback(fresh_cluster, tmp_path, client):
    east, west = fresh_cluster(1), fresh_cluster(3)
    east.mount_kv()
    runbook = Runbook(
        "disaster-recovery.md",
        tmp_path,
        program=client,
        EAST=east.nodes[0].address,
        WEST=west.nodes[1].address,
        VAULT_ADDR=east.nodes[0].address,
        VAULT_TOKEN=east.root_token,
    )
    run = runbook.run

    run("Set up", WEST_ROOT_TOKEN=west.root_token)
    await_sync(east, west)
    west.root_token = east.root_token
    runbook.variables["DR_TOKEN"] = run("Create an operation token").split()[-1]
    generated = generate_token(runbook, east.keys[:3])
    await_sync(east, west)
    run("Manage the secondary's members", line=1)
    run("Manage the secondary's members", DR_TOKEN=generated, NODE_ID="node3")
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
    await_sync(west, east)
    run("Fail back")
    assert read(east, "kv?list=true")["keys"] == ["before", "during"]
    assert (status(east)["mode"], await_sync(east, west)["mode"]) == ("primary", "secondary")
    assert not runbook.unrun
