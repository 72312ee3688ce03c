"""What each node tells of itself to whoever watches it."""

import re
import time

import pytest

from servers import REPOSITORY
from waiting import await_that

METRICS = "sys/metrics"
DOCUMENTED = (REPOSITORY / "docs" / "reference" / "metrics.md").read_text()


def numbers(node, token=None, **labels):
    """From name to value, of one label's lines or of those without."""
    answer = node.request("GET", f"{METRICS}?format=prometheus", token)
    assert answer.status_code == 200, answer.text
    assert answer.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
    found = {}
    for line in answer.text.splitlines():
        match = re.fullmatch(r"([a-z]\w*)(?:\{(.*)\})? (\S+)", line)
        assert line.startswith("# ") or match, line
        if match and all(f'{name}="{value}"' in (match[2] or "") for name, value in labels.items()):
            found[match[1]] = float(match[3])
    return found


def test_active_node_and_standby_tell_of_themselves(cluster):
    token, active = cluster.root_token, cluster.await_active()
    standby = cluster.standbys()[0]
    for number in range(5):
        active.request("PUT", f"kv/measured/{number}", token, json={"v": "x" * 1000}).raise_for_status()
    await_that("all to be healthy", lambda: numbers(active, token)["vault_autopilot_healthy"])
    seen = numbers(active, token)
    assert (seen["vault_core_unsealed"], seen["vault_core_active"], seen["vault_raft_peers"]) == (1, 1, 3)
    assert seen["vault_autopilot_failure_tolerance"] == 1
    assert seen["vault_raft_apply"] >= 5
    assert seen["vault_raft_commitTime_count"] >= 5 and seen["vault_raft_commitTime_sum"] > 0
    assert seen["holdfast_log_write_ms_count"] > 0
    assert seen["holdfast_state_bytes"] > 5000
    assert seen["holdfast_disk_free_bytes"] > 0
    age = "vault_raft_storage_follower_last_heartbeat_ms"
    await_that("a heartbeat", lambda: numbers(active, token, peer_id=standby.name)[age] < 5000)

    behind = numbers(standby, token)
    assert (behind["vault_core_unsealed"], behind["vault_core_active"]) == (1, 0)
    assert "vault_autopilot_healthy" not in behind
    assert behind["holdfast_standby_lag_entries"] >= 0


def test_schedules_tell_of_their_snapshots_and_every_name_is_documented(cluster, tmp_path):
    token, active = cluster.root_token, cluster.await_active()
    schedule = "sys/storage/raft/snapshot-auto/config/watched"
    config = {"interval": "24h", "storage_type": "local", "path_prefix": str(tmp_path), "local_max_space": 1 << 30}
    active.request("POST", schedule, token, json=config).raise_for_status()
    try:
        success = "vault_autosnapshots_last_success_time"
        await_that("a snapshot", lambda: success in numbers(active, token, snapshot_config_name="watched"))
        told = numbers(active, token, snapshot_config_name="watched")
        assert abs(told[success] - time.time()) < 60
        assert told["holdfast_autosnapshots_consecutive_errors"] == 0
        for node in (active, cluster.standbys()[0]):
            for name in numbers(node, token):
                name = re.sub(r"_(sum|count)$", "", name)
                assert f"`{name}`" in DOCUMENTED, name
    finally:
        active.request("DELETE", schedule, token)


def test_formats_and_tokens_are_those_of_real_servers(cluster):
    node, token = cluster.await_active(), cluster.root_token
    told = node.request("GET", METRICS, token).json()
    assert set(told) == {"Timestamp", "Gauges", "Points", "Counters", "Samples"}
    active = [gauge for gauge in told["Gauges"] if gauge["Name"] == "vault.core.active"]
    labels = {"cluster": node.seal_status()["cluster_name"]}
    assert active == [{"Name": "vault.core.active", "Value": 1, "Labels": labels}]
    unknown = node.request("GET", f"{METRICS}?format=bogus", token)
    assert (unknown.status_code, unknown.text) == (400, 'metric response format "bogus" unknown')
    for stranger in (None, "s.bogus"):
        refused = node.request("GET", f"{METRICS}?format=prometheus", stranger)
        assert (refused.status_code, refused.json()) == (403, {"errors": ["permission denied"]})
    accept = {"Accept": "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.4"}
    assert node.request("GET", METRICS, token, headers=accept).text.startswith("# HELP ")
    for kind in ("text/plain", "application/vnd.google.protobuf;encoding=delimited"):
        assert node.request("GET", METRICS, token, headers={"Accept": kind}).text.startswith("# HELP ")
    assert node.request("GET", METRICS, token, headers={"Accept": "application/json, text/plain"}).json()


@pytest.mark.beyond_openbao("it is asked for what is ours")
def test_listener_that_is_open_answers_without_token_sealed_and_without_quorum(fresh_cluster):
    cluster = fresh_cluster(formed=False)
    for node in cluster.nodes:
        text, begin = node.config.read_text(), 'listener "tcp" {\n'
        stanza = "  telemetry {\n    unauthenticated_metrics_access = true\n  }\n"
        node.config.write_text(text.replace(begin, begin + stanza, 1))
    cluster.form()
    active, token = cluster.await_active(), cluster.root_token
    sealed, killed = cluster.standbys()
    sealed.request("PUT", "sys/seal", token).raise_for_status()
    assert numbers(sealed)["vault_core_unsealed"] == 0
    killed.kill()
    await_that("it to lead no more", lambda: numbers(active)["vault_core_active"] == 0)
