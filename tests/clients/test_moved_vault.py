"""Three nodes serve a snapshot of Vault or OpenBao, and grant no more than its source did."""

import json
import os
import subprocess

import pytest
import requests
from conftest import running
from moved_vault import FIXTURE, fill
from servers import Cluster, program_of
from waiting import await_that

UNSUPPORTED = {"strict", "guarded"}
pytestmark = pytest.mark.beyond_openbao("it serves everything in these snapshots")


@pytest.fixture(scope="module", params=["vault", "openbao"])
def moved(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("moved")
    if request.param == "vault":
        archive = FIXTURE.read_bytes()
        secrets = json.loads(FIXTURE.with_suffix(".json").read_text())
    else:
        with running(Cluster(directory / "source", 1, "openbao")) as source:
            archive, secrets = fill(source)
    with running(Cluster(directory)) as cluster:
        active = cluster.form(1, 1).await_active()
        path = "sys/storage/raft/snapshot-force"
        assert active.request("POST", path, cluster.root_token, data=archive).ok
        await_that("all to seal", lambda: all(node.health() == 503 for node in cluster.nodes))
        cluster.tokens, cluster.archive = secrets["tokens"], archive
        cluster.unserved = "agent-registry" if request.param == "vault" else "totp"
        cluster.root_token = cluster.tokens["root"]
        for node in cluster.nodes:
            node.unseal(secrets["keys"])
        cluster.await_everywhere("flat/open", {"value": "open"})
        yield cluster


def log_in(cluster, name):
    path = f"auth/{'local' if name == 'local' else 'userpass'}/login/{name}"
    return requests.put(f"{cluster.nodes[1].address}/v1/{path}", json={"password": "test"})


@pytest.mark.parametrize("name", ["grouped", "nested", "local", "batch", "templated", "granted"])
def test_groups_and_templates_apply_to_old_new_and_child_tokens(moved, name):
    denied = {"templated": "about/templated", "granted": None}.get(name, "closed")
    tokens = [moved.tokens[name], log_in(moved, name).json()["auth"]["client_token"]]
    if name != "batch":
        child = moved.nodes[0].request("PUT", "auth/token/create", tokens[0])
        tokens.append(child.json()["auth"]["client_token"])
    for token in tokens:
        for node, key in zip(moved.nodes, ("open", "closed", "about/templated"), strict=True):
            assert node.read(f"flat/{key}", token) == (403 if key == denied else {"value": key})


def test_restricted_logins_and_tokens_are_refused(moved):
    for name, reason in [("disabled", "disabled"), ("twofactor", "MFA"), ("careful", "MFA")]:
        answer = log_in(moved, name.upper())
        assert answer.status_code == 403 and reason in answer.text
    valid = moved.tokens["granted"]
    forged = valid[:15] + ("B" if valid[15] == "A" else "A") + valid[16:]
    for token in (moved.tokens["disabled"], moved.tokens["far"], forged):
        assert moved.nodes[2].read("flat/open", token) == 403


def test_unserved_mounts_name_their_type(moved):
    answer = moved.nodes[1].request("GET", f"{moved.unserved}/keys/a", moved.root_token)
    assert answer.status_code == 400 and "secrets engine" in answer.text


def test_versioned_mount_is_served_and_cannot_be_downgraded(moved):
    node = moved.nodes[1]
    assert node.request("PUT", "versioned/data/a", moved.root_token, json={"data": {"a": 1}}).ok
    assert node.read("versioned/data/a", moved.root_token)["data"] == {"a": 1}
    body = {"options": {"version": "1"}}
    assert not node.request("PUT", "sys/mounts/versioned/tune", moved.root_token, json=body).ok


def test_status_dry_run_cli_and_log_list_what_is_not_served(moved):
    node = moved.standbys()[0]
    listed = node.read("sys/storage/raft/restore/status", moved.root_token)["unsupported"]
    assert {item["name"] for item in listed} == UNSUPPORTED | {f"{moved.unserved}/"}
    path = "sys/storage/raft/snapshot?dry_run=true"
    dry_run = node.request("POST", path, moved.root_token, data=moved.archive)
    assert dry_run.json()["data"]["unsupported"] == listed
    printed = subprocess.check_output(
        [program_of("holdfast"), "operator", "raft", "snapshot", "status"],
        env={**os.environ, "BAO_ADDR": node.address, "BAO_TOKEN": moved.root_token},
        text=True,
    )
    assert all(name in printed for name in UNSUPPORTED)
    await_that("the log", lambda: all(name in node.log.read_text() for name in UNSUPPORTED))


def test_mounts_keys_and_tokens_can_be_changed(moved):
    node, token = moved.nodes[0], moved.tokens["careful"]
    moved.mount_kv("more")
    for path, body in [
        ("sys/rotate", {}),
        ("sys/rotate/root", {}),
        ("more/a", {"a": "b"}),
        ("sys/auth/local/tune", {"description": "x"}),
        ("auth/token/revoke", {"token": token}),
    ]:
        answer = node.request("PUT", path, moved.root_token, json=body)
        assert answer.ok, (path, answer.text)
    moved.await_everywhere("more/a", {"a": "b"})
    moved.await_everywhere("flat/open", {"value": "open"})
    assert node.read("flat/open", token) == 403
