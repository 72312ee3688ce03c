"""New keys for old ones, while the cluster serves; and archives from before and
after."""

import concurrent.futures

import hvac
import pytest

from servers import Bao
from test_cli import Holdfast
from waiting import await_that


def put(cluster, path, value):
    node = cluster.await_active()
    node.request("PUT", path, cluster.root_token, json={"v": value}).raise_for_status()


def assert_read_everywhere(cluster, path, value):
    for node in cluster.nodes:
        answer = node.request("GET", path, cluster.root_token)
        assert answer.status_code == 200, f"{node.name}: {answer.text}"
        assert answer.json()["data"] == {"v": value}


def rotate_keys(client, *arguments):
    return client.json("operator", "rotate-keys", "-format=json", *arguments)


def new_shares(cluster, shares=3, threshold=2):
    """What `bao operator rotate-keys` does, through any node."""
    client = Bao(cluster.standbys()[0], cluster.root_token)
    begun = rotate_keys(client, "-init", f"-key-shares={shares}", f"-key-threshold={threshold}")
    for key in cluster.keys[: begun["required"]]:
        told = rotate_keys(client, f"-nonce={begun['nonce']}", key)
    assert told["complete"] is True
    assert len(told["keys_base64"]) == shares
    return told["keys_base64"]


def seal_and_unseal(cluster, keys):
    for node in cluster.nodes:
        node.request("PUT", "sys/seal", cluster.root_token).raise_for_status()
    unseal(cluster, keys)


def unseal(cluster, keys):
    """All at once: the first alone would wait for a quorum."""
    sealed = [node for node in cluster.nodes if node.seal_status()["sealed"]]
    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(lambda node: node.unseal(keys), sealed))
    cluster.await_active()


def test_next_key_is_used_by_all_and_old_secrets_stay_readable(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    put(cluster, "kv/old", 1)
    for term, command in ((2, "sys/rotate"), (3, "sys/rotate/keyring")):
        answer = cluster.standbys()[0].request("POST", command, cluster.root_token)
        assert answer.status_code == 204, answer.text
        for node in cluster.nodes:
            status = node.request("GET", "sys/key-status", cluster.root_token).json()["data"]
            assert status["term"] == term, node.name
        put(cluster, f"kv/new{term}", term)
        assert_read_everywhere(cluster, "kv/old", 1)
        assert_read_everywhere(cluster, f"kv/new{term}", term)
    Bao(cluster.nodes[0], cluster.root_token).run("operator", "rotate")
    seal_and_unseal(cluster, cluster.keys[:3])
    assert_read_everywhere(cluster, "kv/old", 1)


def test_new_shares_replace_the_old_ones(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    put(cluster, "kv/a", 1)
    keys = new_shares(cluster)
    assert_read_everywhere(cluster, "kv/a", 1)
    node = cluster.standbys()[0]
    node.request("PUT", "sys/seal", cluster.root_token).raise_for_status()
    status = node.seal_status()
    assert (status["t"], status["n"]) == (2, 3)
    refused = [node.request("PUT", "sys/unseal", json={"key": key}) for key in cluster.keys[:2]]
    assert refused[-1].status_code == 400, "the old ones are void"
    node.unseal(keys[:2])
    assert_read_everywhere(cluster, "kv/a", 1)


def test_new_shares_that_are_verified_count_once_they_came_back(fresh_cluster, tls):
    """The answer with the first ones gets lost: nothing has changed."""
    cluster = fresh_cluster(tls=tls)
    asked, restarted = cluster.standbys()
    client = Bao(asked, cluster.root_token)
    for is_lost in (True, False):
        begun = rotate_keys(client, "-init", "-verify", "-key-shares=3", "-key-threshold=2")
        for key in cluster.keys[:3]:
            told = rotate_keys(client, f"-nonce={begun['nonce']}", key)
        assert told["verification_required"] is True
        restarted.stop()
        restarted.start().unseal(cluster.keys[:3])
        if is_lost:
            client.run("operator", "rotate-keys", "-cancel")
    assert rotate_keys(client, "-status", "-verify")["started"] is True
    verify = ("operator", "rotate-keys", "-verify", f"-nonce={told['verification_nonce']}")
    client.run(*verify, told["keys_base64"][1])
    assert "verification successful" in client.run(*verify, told["keys_base64"][2])
    seal_and_unseal(cluster, told["keys_base64"][:2])
    assert "no backed-up keys" in client.run("operator", "rotate-keys", "-backup-retrieve", code=2)


def test_cli_warns_that_unverified_shares_are_inactive(fresh_cluster):
    cluster = fresh_cluster(1, formed=False).form(1, 1)
    client = Holdfast(cluster.nodes[0], cluster.root_token)
    nonce = rotate_keys(client, "-init", "-verify")["nonce"]
    assert "inactive" in client.run("operator", "rotate-keys", f"-nonce={nonce}", cluster.keys[0])


@pytest.mark.beyond_openbao("sys/rekey is switched off")
def test_hvac_verifies_new_shares(fresh_cluster, tls):
    cluster = fresh_cluster(tls=tls)
    node = cluster.standbys()[0]
    client = hvac.Client(url=node.address, token=cluster.root_token, verify=node.verify)
    begun = client.sys.start_rekey(3, 2, require_verification=True)
    told = client.sys.rekey_multi(cluster.keys[:3], nonce=begun["nonce"])
    assert client.sys.read_rekey_verify_progress()["nonce"] == told["verification_nonce"]
    with pytest.raises(hvac.exceptions.InvalidRequest):
        client.sys.rekey_verify_multi(cluster.keys[:2], nonce=told["verification_nonce"])
    nonce = client.sys.cancel_rekey_verify()["nonce"]
    done = client.sys.rekey_verify_multi(told["keys"][:2], nonce=nonce)
    assert done["complete"] is True
    seal_and_unseal(cluster, told["keys"][1:])
    with pytest.raises(hvac.exceptions.InvalidRequest, match="no backed-up keys found"):
        client.sys.read_backup_keys()


def test_hvac_knows_these_calls(fresh_cluster, tls):
    cluster = fresh_cluster(tls=tls)
    node = cluster.await_active()
    client = hvac.Client(url=node.address, token=cluster.root_token, verify=node.verify)
    client.sys.rotate_encryption_key()
    assert client.sys.get_encryption_key_status()["data"]["term"] == 2
    assert client.sys.read_rekey_progress()["started"] is False
    begun = client.sys.start_rekey(secret_shares=1, secret_threshold=1)
    client.sys.cancel_rekey()
    begun = client.sys.start_rekey(secret_shares=1, secret_threshold=1)
    with pytest.raises(hvac.exceptions.InvalidRequest):
        client.sys.rekey(cluster.keys[0], nonce="another")
    done = client.sys.rekey_multi(cluster.keys[:3], nonce=begun["nonce"])
    assert done["complete"] is True
    client.sys.seal()
    client.sys.submit_unseal_key(done["keys"][0])
    assert client.sys.is_sealed() is False


@pytest.mark.parametrize("rotated", ["keyring", "shares", "both"])
def test_archive_from_before_a_rotation_and_one_from_after(fresh_cluster, rotated):
    """OpenBao's scenarios `SnapshotAPI_Rotate_Backward` and `…_Forward`."""
    cluster = fresh_cluster()
    cluster.mount_kv()
    put(cluster, "kv/a", "before")
    old_keys = cluster.keys[:3]
    before = snapshot(cluster)
    if rotated != "shares":
        cluster.await_active().request("POST", "sys/rotate", cluster.root_token).raise_for_status()
    if rotated != "keyring":
        new_keys = new_shares(cluster)[:2]
    else:
        new_keys = old_keys
    put(cluster, "kv/a", "after")
    after = snapshot(cluster)

    if rotated != "keyring":
        refused = restore(cluster, "snapshot", before)
        assert refused.status_code == 400
        assert "different set of unseal keys" in refused.json()["errors"][0]
    for archive, keys, value in ((before, old_keys, "before"), (after, new_keys, "after")):
        assert restore(cluster, "snapshot-force", archive).status_code == 204
        open_again(cluster, keys)
        assert_read_everywhere(cluster, "kv/a", value)
        put(cluster, "kv/b", value)
        seal_and_unseal(cluster, keys)
        assert_read_everywhere(cluster, "kv/b", value)


def snapshot(cluster):
    node = cluster.await_active()
    answer = node.request("GET", "sys/storage/raft/snapshot", cluster.root_token)
    assert answer.status_code == 200, answer.text
    return answer.content


def restore(cluster, path, archive):
    node = cluster.await_active()
    return node.request("POST", f"sys/storage/raft/{path}", cluster.root_token, data=archive)


def open_again(cluster, keys):
    """A node whose keys do not open what was restored seals itself."""

    def settled(node):
        answer = node.request("GET", "sys/key-status", cluster.root_token)
        return answer.status_code in (200, 503)

    for node in cluster.nodes:
        await_that(f"{node.name} to look at its keyring", lambda node=node: settled(node))
    unseal(cluster, keys)
