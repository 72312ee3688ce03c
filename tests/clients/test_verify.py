"""`operator raft verify` and verdicts. The plans in `jepsen/plans/sick` have states that differ."""

import json

import pytest
from replicas import restart
from sessions import Session
from streams import Stream
from test_cli import Holdfast

pytestmark = pytest.mark.beyond_openbao("it has no digests")


def test_verify_passes_only_if_every_member_has_the_same_digest(fresh_cluster):
    cluster = fresh_cluster()
    asked, absent = cluster.standbys()
    cli = Holdfast(asked, cluster.root_token)
    rows = [line.split() for line in cli.run("operator", "raft", "verify").splitlines()[-3:]]
    assert [name for name, _, _ in rows] == [node.name for node in cluster.nodes]
    assert {(status, digest) for _, status, digest in rows} == {("ok", rows[0][2])}

    absent.stop()
    output = cli.run("operator", "raft", "verify", code=2)
    assert f"not every member is verified: {absent.name} (no_response)" in output


def test_standby_that_forwards_reads_still_serves_streams(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    node, token = cluster.standbys()[0], cluster.root_token
    incarnation = json.loads((node.data / "node.json").read_text())["incarnation"]
    verdict = {"version": 1, "incarnation": incarnation, "doubt": "disputed", "index": 10**9}
    (node.data / "verdict.json").write_text(json.dumps(verdict))
    restart(node, cluster.keys[:3])
    node.await_warning("no majority agrees")
    session = Session(node, token)
    session.put("kv/a", b=1)
    assert node.read("kv/a", token) == {"b": 1}
    metrics = node.request("GET", "sys/metrics?format=prometheus", token).text
    assert "\nholdfast_node_forwards_reads 1\n" in metrics
    stream = Stream(session)
    session.put("kv/c", d=1)
    assert stream.paths(1) == ["kv/c"]
