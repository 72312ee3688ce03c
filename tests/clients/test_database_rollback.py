"""HA-only mode: a database backup is restored under running servers."""

import contextlib
import time

import pytest
from conftest import running
from databases import Postgres
from released import call
from test_ha_only import SharedCluster, in_table
from test_keyring import keyring
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("it does not notice a rollback")

SECRET = {"value": "kept"}


class Restorable(SharedCluster):
    def __init__(self, directory, database):
        super().__init__(directory, in_table(database, "entries"), performance_multiplier=2)
        self.database = database

    def back_up(self, name="backup"):
        self.database.query(f"DROP TABLE IF EXISTS {name}; CREATE TABLE {name} AS TABLE entries")

    def restore(self, name="backup"):
        self.database.query(f"BEGIN; DELETE FROM entries; INSERT INTO entries TABLE {name}; COMMIT")

    def write(self, path, **body):
        return call(self.await_active(), self.root_token, "POST", path, **body)

    def rows(self, path):
        return self.database.query(f"SELECT md5(value) FROM entries WHERE path LIKE '{path}'")

    def reads(self, token):
        return [node.read("kv/secret", token) for node in self.nodes]


def rotate_peer_key(cluster):
    before = keyring(cluster)["active_key_id"]
    call(cluster.await_active(), cluster.root_token, "POST", "sys/storage/raft/keyring/rotate")
    await_that("another key", lambda: before not in [key["id"] for key in keyring(cluster)["keys"]])
    return keyring(cluster)["active_key_id"]


def rekey(cluster, shares, threshold, target="root"):
    """Replaces `cluster.keys` and returns the previous ones."""
    send = lambda step, **body: call(
        cluster.await_active(), cluster.root_token, "POST", f"sys/rotate/{target}/{step}", **body
    )["data"]
    nonce = send("init", secret_shares=shares, secret_threshold=threshold)["nonce"]
    answers = (send("update", nonce=nonce, key=key) for key in cluster.keys)
    previous, cluster.keys = (
        cluster.keys,
        next(it for it in answers if it.get("complete"))["keys_base64"],
    )
    return previous


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with (
        contextlib.closing(Postgres()) as database,
        running(Restorable(tmp_path_factory.mktemp("rollback"), database.start())) as cluster,
    ):
        cluster.form()
        cluster.write("kv/secret", **SECRET)
        cluster.write("sys/policies/acl/reader", policy='path "kv/*" { capabilities = ["read"] }')
        cluster.write("sys/auth/userpass", type="userpass")
        yield cluster


def log_in(cluster, name):
    cluster.write(f"auth/userpass/users/{name}", password="right")
    auth = cluster.write(f"auth/userpass/login/{name}", password="right")["auth"]
    return auth["client_token"], f"identity/entity/id/{auth['entity_id']}"


def test_no_node_keeps_a_grant_that_was_rolled_back(shared):
    """The grant and the next change got the same version number, so nodes kept the grant."""
    token, entity = log_in(shared, "granted")
    shared.back_up()
    shared.write(entity, policies=["reader"])
    assert shared.reads(token) == [SECRET] * 3
    shared.restore()
    shared.write(entity, disabled=True)
    assert shared.reads(token) == [403] * 3
    assert [node.read(entity, shared.root_token)["disabled"] for node in shared.nodes] == [True] * 3


def test_no_node_confuses_two_backups_of_one_term(shared):
    token, entity = log_in(shared, "forked")
    shared.back_up("before")
    shared.write(entity, policies=["reader"])
    shared.back_up("granted")
    shared.restore("before")
    shared.write(entity, policies=["other"])
    shared.back_up("denied")
    for name, expected in [("granted", SECRET), ("denied", 403)] * 2:
        shared.restore(name)
        assert shared.reads(token) == [expected] * 3, name


def test_token_that_returns_with_the_backup_expires_without_another_write(shared):
    leases = lambda: shared.rows("/sys/expire/id/auth/token/create/")
    await_that("a write", lambda: shared.write("auth/token/create", ttl="3s", policies=["reader"]))
    shared.back_up()
    assert shared.database.query(
        "SELECT count(*) FROM backup WHERE path LIKE '%/token/create/'"
    ) == ["1"]
    await_that("the lease to expire", lambda: not leases())
    shared.restore()
    await_that("the lease to expire again", lambda: not leases(), seconds=30)
    assert "writes are lost" in shared.await_active().log.read_text()


def test_lockout_that_was_rolled_back_ends(shared):
    log_in(shared, "locked")
    shared.back_up()
    attempt = lambda password: shared.write("auth/userpass/login/locked", password=password)
    for password in ["wrong"] * 5 + ["right"]:
        with pytest.raises(AssertionError):
            attempt(password)
    shared.restore()
    await_that("a login", lambda: attempt("right"), seconds=30)


def test_backup_from_before_rotations_and_a_rekey_keeps_only_the_peer_key(shared):
    shared.back_up()
    current = rotate_peer_key(shared)
    shared.write("sys/rotate")
    previous = rekey(shared, 2, 2)
    shared.write("kv/secret", value="lost")
    shared.restore()
    shared.keys = previous
    shared.await_everywhere("kv/secret", SECRET)
    await_that(
        "the current peer key", lambda: keyring(shared)["active_key_id"] == current, seconds=30
    )
    standby = shared.standbys()[0]
    standby.kill()
    standby.start().unseal(previous[:2])
    await_that("all to use it", lambda: keyring(shared)["waiting_for"] == [])
    assert keyring(shared)["active_key_id"] == current


def test_count_of_encryptions_is_not_rolled_back(shared):
    count = lambda: shared.await_active().read("sys/key-status", shared.root_token)["encryptions"]
    shared.back_up()
    before = count()
    # Each token takes several encryptions, and the count is stored in blocks of 256.
    while count() < before + 300:
        shared.write("auth/token/create-orphan", policies=["reader"])
    shared.restore()
    assert before + 300 <= count()


def test_leader_advertises_itself_again(shared):
    """Joining nodes would otherwise find the address of an earlier leader."""
    shared.database.query("UPDATE entries SET value = 'stale' WHERE path = '/core/leader/'")
    stale = shared.rows("/core/leader/")
    shared.back_up()
    shared.write("kv/other", value="lost")
    shared.restore()
    await_that("another address", lambda: shared.rows("/core/leader/") != stale, seconds=30)


def test_nodes_write_nothing_while_a_restore_has_emptied_the_table(shared):
    shared.back_up()
    shared.database.query("DELETE FROM entries")
    for node in shared.nodes:
        node.await_outage("restore a backup")
    shared.database.query("INSERT INTO entries TABLE backup")
    shared.await_everywhere("kv/secret", SECRET)


def test_restore_that_builds_its_index_slowly_is_reported_and_keeps_the_peer_key(shared):
    """As with pg_restore, the rows are readable long before the table accepts upserts."""
    shared.back_up()
    current, active = rotate_peer_key(shared), shared.await_active()
    constraints = "SELECT conname FROM pg_constraint WHERE conrelid = 'entries'::regclass"
    (name,) = shared.database.query(f"{constraints} AND contype = 'p'")
    shared.database.query(f"ALTER TABLE entries DROP CONSTRAINT {name}")
    shared.restore()
    try:
        active.await_warning("refuses this node's writes")
        time.sleep(2)
    finally:
        shared.database.query(f"ALTER TABLE entries ADD CONSTRAINT {name} PRIMARY KEY (path, key)")
    await_that("the current peer key", lambda: keyring(shared)["active_key_id"] == current)
    shared.write("sys/storage/raft/rollback/acknowledge")
    active.await_healthy()
