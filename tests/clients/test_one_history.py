"""HA-only mode beside copies of its database: dumps, streaming replicas and old primaries."""

import contextlib
import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import running
from databases import PgBouncer, Postgres
from released import call
from test_ha_only import JOIN, SharedCluster, SharedNode, put, value_at
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("it takes any database for its own")

ROLLBACK = "sys/storage/raft/rollback"
LOST = "lost acknowledged writes"


def stanza(url, extra=""):
    return f'storage "postgresql" {{\n  connection_url = "{url}"\n  {extra}\n}}\n'


class Site:
    """A primary, its streaming replica and a cluster whose role is no superuser.

    `route` is "hosts" for a URL that names both servers, or "pgbouncer". On a `hardened` server
    the role can read neither the system identifier nor the replicas.
    """

    def __init__(self, stack, directory, route, extra="", hardened=False):
        self.old = stack.enter_context(contextlib.closing(Postgres())).start()
        self.old.query(f"CREATE ROLE app LOGIN PASSWORD '{self.old.password}'")
        self.old.query("GRANT CREATE ON SCHEMA public TO app")
        if hardened:
            self.old.query("REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC")
            self.old.query("REVOKE SELECT ON pg_stat_replication FROM PUBLIC")
        self.new = stack.enter_context(contextlib.closing(Postgres(self.old))).start()
        self.pooler = None
        url = self.url(self.old, self.new)
        if route == "pgbouncer":
            self.pooler = stack.enter_context(contextlib.closing(PgBouncer(self.old, "app")))
            url = self.pooler.url
        cluster = SharedCluster(directory, stanza(url, extra), performance_multiplier=2)
        self.cluster = stack.enter_context(running(cluster)).form()
        self.root = self.cluster.root_token

    def url(self, *servers):
        hosts = ",".join(f"127.0.0.1:{it.port}" for it in servers)
        return f"postgres://app:{self.old.password}@{hosts}/postgres?sslmode=disable"

    def point_at(self, database):
        if self.pooler:
            self.pooler.point_at(database)

    def fail_over(self):
        self.old.kill()
        self.new.promote()
        self.point_at(self.new)

    def write(self, key, value):
        def written():
            nodes = self.cluster.living
            return any(put(node, self.root, key, value).status_code == 204 for node in nodes)

        await_that("a write", written, seconds=40)

    def values(self, key):
        return [value_at(node, self.root, key) for node in self.cluster.living]

    def await_values(self, key, value):
        await_that("every node", lambda: set(self.values(key)) == {value}, seconds=40)

    def lose_a_revocation(self):
        """Returns the token, which only the old primary knows to be revoked."""
        active = self.cluster.await_active()
        token = call(active, self.root, "POST", "auth/token/create")["auth"]["client_token"]
        self.write("secret", "early")
        self.new.await_replay(self.old)
        self.new.stop_replay()
        self.write("secret", "late")
        call(active, self.root, "POST", "auth/token/revoke", token=token)
        return token


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def warnings(node):
    return " ".join(node.request("GET", "sys/health").json().get("warnings") or [])


def restart(node, keys):
    node.kill()
    node.start().unseal(keys[:2])


@pytest.mark.parametrize("has_run_a_drill", [False, True])
def test_node_on_a_restored_dump_cannot_join(stack, tmp_path, has_run_a_drill):
    site = Site(stack, tmp_path, "pgbouncer")
    source, programs = site.old.url.partition("?")[0], site.old.programs
    dump = subprocess.run([programs / "pg_dump", source], capture_output=True, check=True).stdout
    site.old.query("CREATE DATABASE scratch")
    scratch = source.removesuffix("postgres") + "scratch"
    subprocess.run([programs / "psql", "-qX", scratch], input=dump, capture_output=True, check=True)
    if has_run_a_drill:
        term = "jsonb_set(convert_from(value, 'UTF8')::jsonb, '{term}', '99')::text"
        later = (
            f"UPDATE openbao_kv_store SET value = convert_to({term}, 'UTF8') WHERE key = 'fence'"
        )
        subprocess.run([programs / "psql", "-qX", scratch, "-c", later], check=True)

    node = SharedNode("node4", tmp_path, stanza(scratch + "?sslmode=disable"))
    site.cluster.nodes.append(node)
    node.start().unseal(site.cluster.keys[:2])
    refused = node.request("POST", JOIN, json={}, timeout=60)
    assert refused.status_code == 500 and "it is a copy" in refused.text, refused.text
    members = site.cluster.nodes[0].read("sys/storage/raft/configuration", site.root)
    assert len(members["config"]["servers"]) == 3


@pytest.mark.parametrize(
    ("route", "hardened"), [("hosts", False), ("hosts", True), ("pgbouncer", False)]
)
def test_no_node_uses_the_old_primary(stack, tmp_path, route, hardened):
    site = Site(stack, tmp_path, route, hardened=hardened)
    cluster = site.cluster
    away = cluster.standbys()[0]
    away.kill()
    site.write("secret", "before")
    site.new.await_replay(site.old)
    site.fail_over()
    site.write("secret", "after")
    site.old.start()
    away.start().unseal(cluster.keys[:2])
    if site.pooler:
        site.point_at(site.old)
        for node in cluster.nodes:
            await_that("the outage", lambda node=node: "has left" in warnings(node), seconds=30)
            assert node.request("GET", "kv/secret", site.root).status_code == 503
        assert put(cluster.nodes[0], site.root, "secret", "astray").status_code in (500, 503)
        site.point_at(site.new)
    else:
        assert value_at(away, site.root, "secret") == "after"
        restart(cluster.await_active(), cluster.keys)
    site.await_values("secret", "after")
    # Every new connection tries the old primary first.
    site.new.query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'")
    for number in range(20):
        site.write("secret", str(number))
        assert site.values("secret") == [str(number)] * 3
    for node in cluster.nodes:
        node.await_healthy()


@pytest.mark.parametrize("route", ["hosts", "pgbouncer"])
def test_every_node_names_the_loss_of_a_lagging_replica_until_it_is_acknowledged(
    stack, tmp_path, route
):
    site = Site(stack, tmp_path, route)
    cluster, active = site.cluster, site.cluster.await_active()
    token = site.lose_a_revocation()
    # The only node that saw the last write goes down with the primary.
    active.kill()
    site.fail_over()
    site.await_values("secret", "early")
    assert cluster.living[0].request("GET", "auth/token/lookup-self", token).ok
    active.start().unseal(cluster.keys[:2])
    restart(cluster.await_active(), cluster.keys)
    for node in cluster.nodes:
        node.await_warning(LOST)
    standby = cluster.standbys()[0]
    assert standby.read(ROLLBACK, site.root)["lost_at"]
    assert standby.request("POST", f"{ROLLBACK}/acknowledge").status_code == 403
    call(standby, site.root, "POST", f"{ROLLBACK}/acknowledge")
    for node in cluster.nodes:
        node.await_healthy()


@pytest.mark.parametrize("ending", ["acknowledged", "primary returns"])
def test_on_rollback_stop_waits_for_an_operator(stack, tmp_path, ending):
    site = Site(stack, tmp_path, "hosts", 'on_rollback = "stop"')
    token, cluster = site.lose_a_revocation(), site.cluster
    site.fail_over()
    for node in cluster.nodes:
        node.await_outage("because of on_rollback")
    standby = cluster.nodes[2]
    assert standby.request("GET", "auth/token/lookup-self", token).status_code == 503
    assert put(standby, site.root, "secret", "refused").status_code in (500, 503)
    if ending == "acknowledged":
        call(standby, site.root, "POST", f"{ROLLBACK}/acknowledge")
        site.await_values("secret", "early")
    else:
        site.old.start()
        site.await_values("secret", "late")
        assert standby.request("GET", "auth/token/lookup-self", token).status_code == 403
    site.write("secret", "again")
    for node in cluster.nodes:
        node.await_healthy()


def test_member_on_a_promoted_copy_does_not_take_the_cluster_there(stack, tmp_path):
    site = Site(stack, tmp_path, "pgbouncer")
    cluster, stray = site.cluster, site.cluster.standbys()[0]
    site.write("secret", "before")
    stray.kill()
    site.new.await_replay(site.old)
    site.new.promote()
    stray.config.write_text(stray.config.read_text().replace(site.pooler.url, site.url(site.new)))
    stray.start().unseal(cluster.keys[:2])
    stray.await_outage("another database")
    fence = "SELECT md5(value) FROM openbao_kv_store WHERE key = 'fence'"
    before, active = site.new.query(fence), cluster.await_active()
    active.request(
        "POST", "sys/storage/raft/transfer-leader", site.root, json={"server_id": stray.name}
    )
    await_that("a try", lambda: "failed to take over the storage" in stray.log.read_text())
    site.write("secret", "after")
    assert site.values("secret").count("after") == 2
    assert stray.request("GET", "kv/secret", site.root).status_code == 503
    assert site.new.query(fence) == before


def test_cluster_moves_to_a_dump_on_another_server(stack, tmp_path):
    """A major upgrade by dump and restore loses nothing, so it needs no acknowledgement."""
    site = Site(stack, tmp_path, "hosts")
    site.write("secret", "kept")
    for node in site.cluster.nodes:
        node.kill()
    other = stack.enter_context(contextlib.closing(Postgres())).start()
    source, target = (it.url.partition("?")[0] for it in (site.old, other))
    dump = subprocess.run(
        [other.programs / "pg_dump", "-O", source], capture_output=True, check=True
    )
    subprocess.run(
        [other.programs / "psql", "-qX", target], input=dump.stdout, capture_output=True, check=True
    )
    for node in site.cluster.nodes:
        node.config.write_text(
            node.config.read_text().replace(site.url(site.old, site.new), other.url)
        )
        node.start()
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: node.unseal(site.cluster.keys[:2]), site.cluster.nodes))
    site.write("more", "new")
    assert site.values("secret") == ["kept"] * 3
    for node in site.cluster.nodes:
        node.await_healthy()


def test_read_costs_one_transaction_and_no_query_for_the_checks(stack, tmp_path):
    site = Site(stack, tmp_path, "hosts")
    site.write("secret", "value")
    standby, reads = site.cluster.standbys()[0], 300
    site.old.query("ALTER SYSTEM SET log_statement = 'all'")
    site.old.query("SELECT pg_reload_conf()")
    begun = time.monotonic()
    for _ in range(reads):
        assert value_at(standby, site.root, "secret") == "value"
    log, seconds = site.old.log.read_text(), time.monotonic() - begun
    statements = log.count("statement: ") + log.count("execute <unnamed>")
    # BEGIN with the fence, and ROLLBACK. The rest is the background work of three nodes.
    assert 2 * reads <= statements < 2 * reads + 150 * (seconds + 1), (statements, seconds)


def test_stop_of_one_member_holds_while_that_member_is_down(stack, tmp_path):
    site = Site(stack, tmp_path, "hosts")
    cluster, strict = site.cluster, site.cluster.standbys()[0]
    text = strict.config.read_text()
    strict.config.write_text(
        text.replace("  connection_url", 'on_rollback = "stop"\n connection_url')
    )
    restart(strict, cluster.keys)
    time.sleep(4)
    strict.kill()
    time.sleep(6)
    site.lose_a_revocation()
    site.fail_over()
    for node in cluster.living:
        node.await_outage("because of on_rollback")


def test_drill_from_an_image_does_not_write_to_the_original_database(stack, tmp_path):
    site = Site(stack, tmp_path, "pgbouncer")
    image = site.cluster.standbys()[0]
    site.write("secret", "production")
    image.stop()
    image.config.write_text(image.config.read_text().replace("  node_id", "drill = true\n node_id"))
    peers = [{"id": image.name, "address": image.cluster_address}]
    (image.data / "raft").mkdir(exist_ok=True)
    (image.data / "raft" / "peers.json").write_text(json.dumps(peers))
    image.start().unseal(site.cluster.keys[:2])
    await_that("a refusal", lambda: "failed to take over the storage" in image.log.read_text())
    image.await_outage("may reach the database of its original")
    image.kill()
    site.write("secret", "later")
    assert site.values("secret") == ["later"] * 2


def test_token_that_was_revoked_before_an_outage_cannot_seal(stack, tmp_path):
    site = Site(stack, tmp_path, "hosts")
    node = site.cluster.await_active()
    token = call(node, site.root, "POST", "auth/token/create")["auth"]["client_token"]
    for it in (token, site.root):
        assert node.request("GET", "sys/metrics", it).ok
    call(node, site.root, "POST", "auth/token/revoke", token=token)
    time.sleep(5)
    site.old.kill()
    assert node.request("PUT", "sys/seal", token, timeout=60).status_code == 503
    assert node.request("PUT", "sys/seal", site.root, timeout=60).status_code == 204
