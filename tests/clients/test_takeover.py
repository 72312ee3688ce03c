"""HA-only mode: the Raft volume is lost and the root token was revoked. A takeover needed a
token, and generating a token needed a leader."""

import contextlib
import json
import shutil

import pytest
from conftest import running
from databases import Postgres
from released import call
from servers import Cluster
from test_auto_unseal import SECRET, configure, fill, initialize, static
from test_database_rollback import rekey
from test_ha_only import BOOTSTRAP, SharedCluster, SharedNode, in_table, put
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("it has no takeover")


@pytest.fixture(scope="module")
def database():
    with contextlib.closing(Postgres()) as database:
        yield database.start()


def force(node, token=None, **body):
    return node.request("POST", f"{BOOTSTRAP}?force=true", token, json=body)


@pytest.mark.parametrize("seal", ["shamir", "static"])
def test_key_holders_replace_a_lost_cluster(database, tmp_path, seal):
    cluster = Cluster(tmp_path, size=0)
    node = SharedNode("node", tmp_path, in_table(database, seal))
    node.listener(disable_unauthed_generate_root_endpoints=False)
    cluster.nodes = [configure(node, static() if seal == "static" else "")]
    with running(cluster):
        if seal == "shamir":
            fill(cluster.form(3, 2))
        else:
            node.start()
            initialize(cluster)
        retired = rekey(cluster, 3, 2, "root" if seal == "shamir" else "recovery")
        call(node, cluster.root_token, "POST", "auth/token/revoke-self")
        node.kill()
        shutil.rmtree(node.data)
        node.data.mkdir()
        permit = node.start().data / "raft" / "force-bootstrap"
        if seal == "shamir":
            permit.touch()
            assert force(node).status_code == 400 and not permit.exists()
        node.unseal(cluster.keys[:2])

        assert [force(node, token).status_code for token in (None, cluster.root_token)] == [
            403,
            403,
        ]
        assert force(node, key="not a share").status_code == 400
        assert [force(node, key=key).status_code for key in retired[:2]] == [202, 400]
        for _ in range(2):
            assert force(node, key=cluster.keys[0]).json() == {"progress": 1, "required": 2}
        node.await_outage("force=true")
        permit.touch()
        assert force(node, key=cluster.keys[1]).status_code == 200 and not permit.exists()
        node.await_healthy()

        nonce = call(node, None, "PUT", "sys/generate-root/attempt")["nonce"]
        for key in cluster.keys[:2]:
            generated = call(node, None, "PUT", "sys/generate-root/update", nonce=nonce, key=key)
        assert generated["complete"]
        assert "already has state" in force(node, key=cluster.keys[0]).text


def test_without_recovery_shares_only_the_host_administrator_takes_over(database, tmp_path):
    cluster = Cluster(tmp_path, size=0)
    outside = in_table(database, "no_shares")
    cluster.nodes = old, new = [
        configure(SharedNode(name, tmp_path, outside), static()) for name in ("old", "new")
    ]
    with running(cluster):
        old.start()
        initialize(cluster, 0, 0)
        new.start()
        await_that("it to unseal itself", lambda: new.health() == 429)
        assert force(new).status_code == 403
        assert "raft/force-bootstrap" in force(new, key="00" * 32).text
        call(old, cluster.root_token, "PUT", "kv/secret", **SECRET)

        permit = new.data / "raft" / "force-bootstrap"
        permit.touch()
        assert force(new).status_code == 200
        assert not permit.exists()
        call(new, cluster.root_token, "PUT", "kv/secret", **SECRET)
        old.await_outage("belongs to another raft cluster")
        assert not old.request("PUT", "kv/secret", cluster.root_token, json=SECRET).ok


def test_survivor_of_peers_json_follows_leaders_of_later_terms(database, tmp_path):
    """It campaigned in a term that the database had already seen, and so could never write."""
    with running(SharedCluster(tmp_path, in_table(database, "survivor"))) as cluster:
        survivor = cluster.form().standbys()[0]
        survivor.kill()
        for _ in range(3):
            active = cluster.await_active()
            call(active, cluster.root_token, "PUT", "sys/step-down")
            await_that("another leader", lambda old=active: cluster.await_active() is not old)
        cluster.stop_all()
        peers = [{"id": survivor.name, "address": survivor.cluster_address}]
        (survivor.data / "raft" / "peers.json").write_text(json.dumps(peers))
        survivor.start().unseal(cluster.keys[:2])
        survivor.await_healthy()
        assert put(survivor, cluster.root_token, "key", "value").status_code == 204


def test_database_outage_right_after_an_election_leaves_metrics_and_seal_working(tmp_path):
    """A new leader begins a new epoch, and dropped the caches that authorize these requests."""
    rules = 'path "sys/*" { capabilities = ["read", "update", "sudo"] }'
    with (
        contextlib.closing(Postgres()) as database,
        running(SharedCluster(tmp_path, in_table(database.start()))) as cluster,
    ):
        active, root = cluster.form().await_active(), cluster.root_token
        call(active, root, "PUT", "sys/policies/acl/watch", policy=rules)
        created = call(active, root, "POST", "auth/token/create", policies=["watch"])
        token = created["auth"]["client_token"]
        for node in cluster.nodes:
            assert node.request("GET", "auth/token/lookup-self", token).ok
            assert node.request("GET", "sys/metrics", token).ok
        call(active, root, "PUT", "sys/step-down")
        others = [node for node in cluster.nodes if node is not active]
        await_that("another leader", lambda: any(node.health() == 200 for node in others))
        for node in cluster.nodes:
            node.request("GET", "sys/key-status", root)
        database.kill()
        for node in cluster.nodes:
            assert node.request("GET", "sys/metrics", token).status_code == 200
        assert active.request("PUT", "sys/seal", token).status_code == 204


def test_takeover_right_after_a_rollback_uses_the_restored_keys(database, tmp_path):
    cluster, outside = Cluster(tmp_path, size=0), in_table(database, "rolled_back")
    cluster.nodes = old, new = [SharedNode(name, tmp_path, outside) for name in ("old", "new")]
    with running(cluster):
        old.start()
        cluster.initialise(1, 1)
        old.unseal(cluster.keys)
        cluster.mount_kv()
        database.query("CREATE TABLE earlier AS TABLE rolled_back")
        call(old, cluster.root_token, "PUT", "sys/rotate")
        old.kill()
        new.start().unseal(cluster.keys)
        (new.data / "raft" / "force-bootstrap").touch()
        database.query(
            "BEGIN; DELETE FROM rolled_back; INSERT INTO rolled_back TABLE earlier; COMMIT"
        )
        assert force(new).status_code == 200
        new.kill()
        new.start().unseal(cluster.keys)
        call(cluster.await_active(), cluster.root_token, "PUT", "kv/secret", **SECRET)
