"""All that hvac and `bao operator raft` know of, on three nodes whose API speaks
TLS."""

import re

import hvac
import pytest

from servers import Bao, Node, free_port
from waiting import await_that


@pytest.fixture
def cluster(fresh_cluster, tls):
    return fresh_cluster(tls=tls)


def test_every_raft_subcommand_with_its_flags(cluster, tls, tmp_path):
    """`bao operator raft …`, through a standby where that makes a difference."""
    leader = cluster.await_active()
    bao = Bao(cluster.standbys()[0], cluster.root_token)
    raft = ("operator", "raft")
    joiner = cluster.node("joiner").start()
    arguments = [
        "-retry",
        "-non-voter",
        f"-leader-ca-cert=@{tls.certificate}",
        f"-leader-client-cert=@{tls.certificate}",
        f"-leader-client-key=@{tls.key}",
        leader.address,
    ]
    assert "Joined    false" in Bao(joiner).run(*raft, "join", *arguments)
    await_that("a challenge", lambda: joiner.seal_status()["initialized"])
    joiner.unseal(cluster.keys[:3])

    def voters():
        listed = bao.json(*raft, "list-peers", "-format=json")["data"]["config"]["servers"]
        return {server["node_id"] for server in listed if server["voter"]}

    three = {node.name for node in cluster.nodes if node is not joiner}
    assert voters() == three
    assert "joiner" in bao.run(*raft, "list-peers")
    await_that("the joiner to be healthy", lambda: is_healthy(bao, "joiner"))
    bao.run(*raft, "promote", "joiner")
    assert voters() == three | {"joiner"}
    bao.run(*raft, "demote", "joiner")
    assert voters() == three
    bao.run(*raft, "remove-peer", "joiner")
    assert "joiner" not in bao.run(*raft, "list-peers")

    policy = {
        "cleanup-dead-servers": ("true", True),
        "dead-server-last-contact-threshold": ("2h", "2h0m0s"),
        "last-contact-threshold": ("20s", "20s"),
        "max-trailing-logs": ("500", 500),
        "min-quorum": ("3", 3),
        "server-stabilization-time": ("15s", "15s"),
    }
    flags = [f"-{name}={given}" for name, (given, _) in policy.items()]
    bao.run(*raft, "autopilot", "set-config", *flags)
    seen = bao.json(*raft, "autopilot", "get-config", "-format=json")
    assert seen == {name.replace("-", "_"): value for name, (_, value) in policy.items()}
    assert re.search(r"Failure Tolerance: +1\n", bao.run(*raft, "autopilot", "state"))

    archive = tmp_path / "a.snap"
    bao.run(*raft, "snapshot", "save", archive)
    bao.run(*raft, "snapshot", "restore", archive)
    bao.run(*raft, "snapshot", "restore", "-force", archive)


def test_joins_by_discovery(cluster, tls):
    joiner = cluster.node("joiner").start()
    arguments = [
        "-auto-join-scheme=https",
        f"-auto-join-port={cluster.await_active().port}",
        f"-leader-ca-cert=@{tls.certificate}",
        "provider=dns name=localhost",
    ]
    assert "Joined    true" in Bao(joiner).run("operator", "raft", "join", *arguments)
    joiner.unseal(cluster.keys[:3])
    cluster.await_voters(4)


@pytest.mark.beyond_openbao("reads the files once, when it starts")
def test_files_of_a_stanza_are_read_whenever_somebody_is_asked(fresh_cluster, tls, tmp_path):
    cluster = fresh_cluster(size=1, formed=False, tls=tls)
    [first] = cluster.nodes
    port = free_port()
    with first.config.open("a") as config:
        config.write(
            f'listener "tcp" {{\n  address = "127.0.0.1:{port}"\n'
            f'  tls_cert_file = "{tls.certificate}"\n  tls_key_file = "{tls.key}"\n'
            f'  tls_client_ca_file = "{tls.certificate}"\n'
            "  tls_require_and_verify_client_cert = true\n}\n"
        )
    cluster.form()
    authority = tmp_path / "authority.pem"
    joiner = Node("joiner", tmp_path, tls=tls, retry_join_as_non_voter="true")
    joiner.retry_join(
        leader_api_addr=f"https://127.0.0.1:{port}",
        leader_ca_cert_file=str(authority),
        leader_client_cert_file=str(tls.certificate),
        leader_client_key_file=str(tls.key),
    )
    cluster.nodes.append(joiner.start())

    def status():
        return joiner.request("GET", "sys/storage/raft/join/status").json()

    await_that("word of the file", lambda: status()["targets"][0]["last_error_kind"] == "target")
    assert str(authority) in status()["targets"][0]["last_error"]
    authority.write_text(tls.certificate.read_text())
    await_that("a challenge", lambda: joiner.seal_status()["initialized"])
    assert status()["non_voter"] is True
    joiner.unseal(cluster.keys[:3])
    # A member asks nobody.
    joiner.kill()
    authority.unlink()
    joiner.start().unseal(cluster.keys[:3])
    state = first.request("GET", "sys/storage/raft/autopilot/state", cluster.root_token).json()
    assert state["data"]["servers"]["joiner"]["node_type"] == "non-voter"


def is_healthy(bao, name):
    state = bao.json("operator", "raft", "autopilot", "state", "-format=json")
    return state["Servers"][name]["Healthy"]


def test_hvac_system_calls(cluster, tls):
    """Init, unsealing, joining, keys and archives: `test_hvac`, `test_rotation`."""
    leader = cluster.await_active()
    standby = cluster.standbys()[0]
    client = hvac.Client(leader.address, cluster.root_token, verify=leader.verify)
    other = hvac.Client(standby.address, cluster.root_token, verify=standby.verify)
    assert client.sys.read_init_status() == {"initialized": True}
    assert client.sys.read_health_status(method="GET")["standby"] is False
    assert client.sys.read_health_status(method="HEAD").status_code == 200
    assert other.sys.read_health_status(method="HEAD").status_code == 429
    assert other.sys.read_leader_status()["leader_address"] == leader.address
    assert other.sys.get_encryption_key_status()["data"]["term"] == 1

    joiner = cluster.node("joiner").start()
    newcomer = hvac.Client(joiner.address, verify=joiner.verify)
    authority = tls.certificate.read_text()
    joined = newcomer.sys.join_raft_cluster(leader.address, leader_ca_cert=authority)
    assert joined == {"joined": True}
    newcomer.sys.submit_unseal_keys(cluster.keys[:3])
    await_that("the joiner", lambda: joiner.name in cluster.servers())
    other.sys.remove_raft_node(joiner.name)
    listed = other.sys.read_raft_config()["data"]["config"]["servers"]
    assert len(listed) == 3

    archive = other.sys.take_raft_snapshot().content
    assert other.sys.restore_raft_snapshot(archive).status_code == 204
    assert other.sys.force_restore_raft_snapshot(archive).status_code == 204
    assert other.sys.step_down().status_code == 204
    await_that("another leader", lambda: cluster.await_active() is not leader)
    other.sys.seal()
    assert other.sys.read_seal_status()["sealed"] is True
    other.sys.submit_unseal_keys(cluster.keys[:3])
    assert other.sys.is_sealed() is False
