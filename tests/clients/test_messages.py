"""What operators read: nodes by name, causes with their remedies, and a manual that is true."""

import hashlib
import json
import re
import socket

import pytest
from conftest import running
from runbooks import Runbook, holdfast
from servers import REPOSITORY, Cluster
from test_auto_unseal import await_warning, restart, static, submit
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("texts of holdfast")

RAFT = ("operator", "raft")


@pytest.fixture(scope="module")
def secure(tmp_path_factory, tls):
    """One node with a certificate that no system trusts."""
    with running(Cluster(tmp_path_factory.mktemp("secure"), 1, tls=tls)) as cluster:
        yield cluster.form(1, 1)


def await_line(node, *parts):
    def find():
        lines = node.log.read_text().splitlines()
        return next((line for line in lines if all(part in line for part in parts)), None)

    return await_that(f"{parts} in the log of {node.name}", find, seconds=20)


def assert_no_raft_ids(cluster):
    """A raft id is the first eight bytes of the name's SHA-256, little-endian."""
    digests = [hashlib.sha256(node.name.encode()).digest() for node in cluster.nodes]
    ids = [digest[7::-1].hex().lstrip("0") for digest in digests]
    for node in cluster.nodes:
        lines = node.log.read_text().splitlines()
        assert not [line for line in lines if any(each in line for each in ids)]


def test_membership_commands_and_logs_name_nodes(fresh_cluster):
    cluster = fresh_cluster(formed=False, performance_multiplier=2)
    for node in cluster.nodes:
        node.environment = {"BAO_LOG_LEVEL": "debug"}
    cluster.form(1, 1)
    leader, (gone, other) = cluster.await_active(), cluster.standbys()

    def raft(*arguments, code=0):
        return holdfast(*RAFT, *arguments, node=leader, token=cluster.root_token, code=code)

    gone.kill()
    silent = f'node "{gone.name}" is not responding; choose another node, or omit the name'
    # Until the leader misses it, the transfer begins and times out.
    slow = f'node "{gone.name}" did not take over leadership in time'
    await_that("a refusal", lambda: "refused" in raft("remove-peer", "-dry-run", other.name))
    refusal = raft("transfer-leader", gone.name, code=2)
    assert silent in refusal or slow in refusal, refusal

    raft("remove-peer", gone.name)
    await_line(leader, 'action="remove-peer"', f'node_id="{gone.name}"')
    # The members talk to a removed node for five more seconds, and then refuse it.
    await_line(leader, "failed to connect to peer", f"peer={gone.name}")
    assert_no_raft_ids(cluster)


def test_refused_node_is_named_by_both_sides(fresh_cluster):
    cluster = fresh_cluster(size=2, formed=False).form(1, 1)
    leader, (former,) = cluster.await_active(), cluster.standbys()
    holdfast(*RAFT, "demote", former.name, node=leader, token=cluster.root_token)
    former.kill()
    holdfast(*RAFT, "remove-peer", former.name, node=leader, token=cluster.root_token)
    # After a restart the leader has no record of the name.
    leader.stop()
    leader.start().unseal(cluster.keys)
    submit(former.start(), cluster.keys)
    await_line(leader, "refused a peer", f'peer="{former.name}"')
    await_line(former, "refused by a peer", f'peer="{leader.name}"')
    assert_no_raft_ids(cluster)


def test_recovery_and_wal_tools_name_nodes(fresh_cluster):
    cluster = fresh_cluster(size=2, formed=False).form(1, 1)
    (voter,) = cluster.standbys()
    holdfast(*RAFT, "transfer-leader", voter.name, node=voter, token=cluster.root_token)
    await_that("the transfer", lambda: voter.health() == 200)
    (learner,) = cluster.standbys()
    cluster.stop_all()
    summary = holdfast("wal", "repair", learner.data)
    assert f'belongs to node "{learner.name}"' in summary, summary
    assert f'voted for "{voter.name}"' in summary, summary

    peers = [
        {"id": node.name, "address": node.cluster_address, "non_voter": node is learner}
        for node in cluster.nodes
    ]
    (voter.data / "raft" / "peers.json").write_text(json.dumps(peers))
    voter.start().unseal(cluster.keys)
    line = await_line(voter, "recovering from raft/peers.json")
    assert line.endswith(f"voters={voter.name} non_voters={learner.name}"), line


def test_dry_run_prints_a_table_and_the_verdict(fresh_cluster):
    cluster = fresh_cluster(size=2, formed=False, performance_multiplier=4).form(1, 1)
    (standby,) = cluster.standbys()

    def dry_run(*arguments):
        command = [*RAFT, "remove-peer", "-dry-run", *arguments]
        return holdfast(*command, node=standby, token=cluster.root_token)

    assert dry_run(standby.name) == (
        "Key                  Before    After\n"
        "---                  ------    -----\n"
        "Voters               2         1\n"
        "Voters in Contact    2         1\n"
        "Quorum               2         1\n"
        "Failure Tolerance    0         0\n"
        "\nDry run: the change is allowed.\n"
    )
    assert dry_run("n9") == 'Dry run: node "n9" is not a member, so nothing would change.\n'
    assert json.loads(dry_run("-format=json", standby.name))["data"]["after"]["voters"] == 1


def test_failed_join_names_the_remedy(secure, fresh_cluster, tls):
    member, joiner = secure.nodes[0], fresh_cluster(size=1, formed=False).nodes[0].start()
    ca = f"-leader-ca-cert=@{tls.certificate}"
    for *arguments, remedy in [
        (member.address, "pass its CA with -leader-ca-cert"),
        (ca, f"https://{member.cluster_address}", "this is probably the cluster port"),
        (f"http://{member.cluster_address}", "use the member's api_addr"),
        (member.address.replace("https", "http"), "with https:// if it uses TLS"),
        (ca, "-leader-tls-servername=other", member.address, "pass -leader-tls-servername"),
        (f"https://localhost:{joiner.port}", "start the address with http://"),
    ]:
        said = holdfast(*RAFT, "join", *arguments, node=joiner, code=1)
        assert "500" in said and remedy in said, said


def test_client_recognizes_the_cluster_port(secure):
    address = f"-address=https://{secure.nodes[0].cluster_address}"
    assert "this is probably the cluster port" in holdfast("status", address, code=1)


def test_peer_that_stops_during_a_handshake_is_not_reported_as_refused(secure):
    node = secure.nodes[0]

    def connect(sent):
        """Returns the client's address once the node has closed the connection."""
        with socket.create_connection(("127.0.0.1", node.cluster_port), timeout=30) as client:
            client.sendall(sent)
            client.shutdown(socket.SHUT_WR)
            while client.recv(4096):
                pass
            return f"from=127.0.0.1:{client.getsockname()[1]} "

    stopped, invalid = connect(b""), connect(b"hello")
    await_line(node, "connection on the cluster port refused", invalid)
    assert stopped not in node.log.read_text()


def test_former_active_node_gets_the_advice_of_the_runbook(fresh_cluster):
    cluster = fresh_cluster(size=2, formed=False, performance_multiplier=2).form(1, 1)
    former, (standby,) = cluster.await_active(), cluster.standbys()
    submit(restart(standby, static()), cluster.keys, migrate=True)

    def has_migrated():
        if former.health() == 200:
            former.request("PUT", "sys/step-down", cluster.root_token)
        return not standby.seal_status()["migration"]

    await_that("the migration", has_migrated)
    await_warning(former, "add its seal stanza and restart this node")
    assert "disabled" not in former.log.read_text()
    # A node that starts without the stanza may be meant to leave that seal.
    await_warning(restart(standby, ""), "Only to migrate away from that seal")


def test_namespace_flag_is_accepted_but_not_offered(secure, tls):
    for command in (["read"], ["kv", "get"], [*RAFT, "list-peers"]):
        assert "namespace" not in holdfast(*command, "-help").lower()
    access = {"node": secure.nodes[0], "token": secure.root_token}
    command = ["secrets", "list", f"-ca-cert={tls.certificate}", "-namespace=team"]
    assert "namespace not found" in holdfast(*command, code=2, **access)


@pytest.mark.parametrize(
    "group, code",
    [("", 2), ("operator", 2), ("operator raft", 2), ("kv", 1), ("operator raft autopilot", 1)],
)
def test_unknown_subcommand_exits_as_documented(group, code):
    assert "unrecognized subcommand" in holdfast(*group.split(), "nonsense", code=code)


def test_manual_lists_the_paths_that_need_sudo(secure):
    node, token = secure.nodes[0], secure.root_token
    # Each type is mounted at its own name, as the page has it.
    for table in ("mounts", "auth"):
        refusal = node.request("POST", f"sys/{table}/x", token, json={"type": "none"})
        types = re.search(r"Holdfast supports (.*)", refusal.json()["errors"][0])[1]
        for kind in re.split(r", | and ", types):
            assert node.request("POST", f"sys/{table}/{kind}", token, json={"type": kind}).ok
    paths = node.request("GET", "sys/internal/specs/openapi", token).json()["paths"]
    needed = {re.sub(r"\{\w+\}", "*", path[1:]) for path in paths if "x-vault-sudo" in paths[path]}
    page = (REPOSITORY / "docs" / "auth" / "policies.md").read_text()
    table = page.split("| Paths that need `sudo` |")[1].split("\n\n")[0]
    assert set(re.findall(r"`(.*?)`", table)) == needed


def test_curl_examples_trust_a_private_ca(secure, tls, tmp_path):
    address = secure.nodes[0].address
    access = {"BAO_ADDR": address, "BAO_TOKEN": secure.root_token, "BAO_CACERT": tls.certificate}
    assert "# TYPE" in Runbook("monitoring.md", tmp_path, **access).run("Scrape metrics")
    pages = [*(REPOSITORY / "docs" / "operating").glob("*.md")]
    for line in (line for page in pages for line in page.read_text().splitlines()):
        assert not re.search(r'\bcurl (?!--cacert "\$BAO_CACERT")[-"$]', line), line
