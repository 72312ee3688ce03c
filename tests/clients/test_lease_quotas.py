"""Lease-count quotas and the usage report."""

import collections
import contextlib
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from conftest import running
from databases import Postgres
from logins import Mount
from replicas import DR, accepts, await_sync, post, read, replicate, restart, restore, save
from servers import Bao, Cluster, program_of
from table_files import PAGE, SMALL, corrupt, tables, truncate_log
from test_ha_only import SharedCluster, in_table
from test_metrics import DOCUMENTED, numbers
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("only Vault Enterprise has lease-count quotas")

QUOTAS = "sys/quotas/lease-count/"
USAGE = "sys/storage/raft/usage"


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("quotas"), 1)) as cluster:
        yield cluster.form(1, 1)


def approle(cluster, *roles, **settings):
    mount = Mount(cluster, "approle")
    for role in roles:
        unbound = {"bind_secret_id": False, "token_bound_cidrs": "127.0.0.1"}
        mount.put(f"role/{role}", role_id=role, **unbound | settings)
    return mount


def logins(mount, role, count):
    return [mount.status("login", role_id=role) for _ in range(count)]


def set_quota(cluster, name, status=204, **body):
    answer = cluster.living[-1].request("PUT", QUOTAS + name, cluster.root_token, json=body)
    assert answer.status_code == status, answer.text


def counter(cluster, name):
    return read(cluster, QUOTAS + name)["counter"]


def tokens(cluster, mount):
    rows = read(cluster, USAGE)["tokens"]
    return {row["role"]: row["count"] for row in rows if row["mount"] == f"{mount.path}/"}


def test_closest_quota_counts_existing_tokens_and_follows_its_mount(single):
    mount = approle(single, "web", "job")
    first = mount.put("login", role_id="web")
    set_quota(single, "mount", path=mount.path, max_leases=1)
    assert counter(single, "mount") == 1
    set_quota(single, "web", path=mount.path, role="WEB", max_leases=2)
    assert (logins(mount, "web", 2), logins(mount, "job", 2)) == ([200, 429], [200, 429])
    text = f'request path "{mount.path}/login": lease count quota exceeded'
    errors = mount.send("PUT", "login", role_id="web").json()["errors"]
    assert errors == [f"1 error occurred:\n\t* {text}\n\n"]
    scope = {"type": "lease-count", "name": "web", "path": f"{mount.path}/", "role": "WEB"}
    counts = {"max_leases": 2, "counter": 2, "inheritable": False}
    assert read(single, QUOTAS + "web") == scope | counts
    assert read(single, QUOTAS + "?list=true")["keys"] == ["mount", "web"]
    for body in (
        {"max_leases": 0},
        {"path": "absent"},
        {"path": mount.path, "role": "web"},
        {"path": "auth/token", "role": "web"},
        {"path": "auth/token/" + "x" * 5000},
    ):
        set_quota(single, "bad", 400, **{"max_leases": 1} | body)

    set_quota(single, "web", max_leases=2)
    assert read(single, QUOTAS + "web") == scope | counts
    post(single, "auth/token/renew", token=first["client_token"])
    assert logins(mount, "web", 1) == [429]
    post(single, "auth/token/revoke", token=first["client_token"])
    assert logins(mount, "web", 2) == [200, 429]

    post(single, "sys/remount", **{"from": mount.path, "to": "auth/moved"})
    mount.path = "auth/moved"
    assert logins(mount, "web", 3) == [200, 200, 429]
    assert mount.send("DELETE", "/sys/auth/moved").ok
    assert read(single, QUOTAS + "?list=true") == 404


def test_refusal_spends_no_secret_id_and_expiry_makes_room(single):
    mount = approle(single, "web", bind_secret_id=True, secret_id_num_uses=1)
    set_quota(single, "one", path=mount.path, max_leases=1)
    first, second = (mount.put("role/web/secret-id")["secret_id"] for _ in range(2))
    token = mount.put("login", role_id="web", secret_id=first)["client_token"]
    assert mount.status("login", role_id="web", secret_id=second) == 429
    post(single, "auth/token/renew", token=token, increment="1s")
    await_that("room", lambda: mount.status("login", role_id="web", secret_id=second) == 200)
    assert mount.send("DELETE", f"/sys/{mount.path}").ok


def test_full_global_quota_spares_root_and_wrapping_tokens(fresh_cluster):
    cluster = fresh_cluster(size=1)
    store = approle(cluster)
    post(cluster, "auth/token/roles/ci", path_suffix="version-1")
    set_quota(cluster, "global", max_leases=1)
    set_quota(cluster, "ci", path="auth/token/create/ci", max_leases=1)
    for path in ("/auth/token/create", "/auth/token/create/ci"):
        kinds = ("batch", "service", "service", "batch")
        statuses = [store.status(path, policies=["default"], type=kind) for kind in kinds]
        assert statuses == [200, 200, 429, 429], path
    post(cluster, "auth/token/create", ttl="1h")
    assert accepts(cluster, cluster.keys)
    assert store.send("PUT", "/sys/wrapping/wrap", wrap="1h", a="b").ok
    expected = {("auth/token/", ""): 2, ("auth/token/", "ci"): 1, ("sys/wrapping/", ""): 1}

    def usage():
        return {(row["mount"], row["role"]): row["count"] for row in read(cluster, USAGE)["tokens"]}

    await_that("the wrapping token to be counted", lambda: usage() == expected)
    assert counter(cluster, "global") == 1
    assert store.send("DELETE", f"/{QUOTAS}global").ok
    post(cluster, "auth/token/create", policies=["default"])


def test_full_storage_leaks_no_count_and_lets_the_quota_go(fresh_cluster):
    cluster = fresh_cluster(size=1, memory_quota_bytes=100_000)
    mount = approle(cluster, "web")
    set_quota(cluster, "web", path=mount.path, max_leases=1000)
    statuses = logins(mount, "web", 60)
    assert set(statuses) == {200, 507}
    assert counter(cluster, "web") == statuses.count(200)
    assert mount.send("DELETE", f"/{QUOTAS}web").ok


def test_unreadable_leases_stop_neither_expiry_nor_other_mounts(fresh_cluster):
    cluster = fresh_cluster(1, **SMALL)
    node, mount = cluster.nodes[0], approle(cluster, "web", token_ttl="1s")
    set_quota(cluster, "web", path=mount.path, max_leases=1)
    set_quota(cluster, "tokens", path="auth/token", max_leases=100)
    cluster.mount_kv()
    for _ in range(30):
        post(cluster, "auth/token/create", policies=["default"], meta={"m": "x" * 8000})
    truncate_log(cluster)
    node.stop()
    first = max((it.read_bytes() for it in tables(node)), key=len).find(b"expire/id/") // PAGE
    corrupt(node, (first + 20, first + 28))
    restart(node, cluster.keys[:3])
    cluster.await_active()
    assert logins(mount, "web", 1) == [200]
    await_that("the token to expire", lambda: logins(mount, "web", 1) == [200])
    assert mount.status("/auth/token/create", policies=["default"]) == 503


@pytest.fixture(params=["raft", "postgresql"])
def three(request, tmp_path):
    with contextlib.ExitStack() as stack:
        if request.param == "raft":
            cluster = Cluster(tmp_path)
        else:
            database = stack.enter_context(contextlib.closing(Postgres())).start()
            cluster = SharedCluster(tmp_path, in_table(database))
        yield stack.enter_context(running(cluster)).form()


def test_quota_is_exact_while_clients_race_and_the_leader_dies(three):
    mount, limit = approle(three, "web"), 60
    set_quota(three, "web", path=mount.path, role="web", max_leases=limit)
    leader, standbys = three.await_active(), three.standbys()
    issued, under_way = [], threading.Event()

    def log_in_until_full(node):
        statuses = collections.Counter()
        while not statuses[429]:
            url = f"{node.address}/v1/{mount.path}/login"
            answer = requests.put(url, json={"role_id": "web"}, timeout=60)
            statuses[answer.status_code] += 1
            assert statuses.total() < 4 * limit, statuses
            if answer.ok:
                issued.append(answer)
            if len(issued) >= limit // 4:
                under_way.set()

    with ThreadPoolExecutor(12) as pool:
        clients = pool.map(log_in_until_full, standbys * 6)
        assert under_way.wait(60)
        leader.kill()
        list(clients)
    three.await_active()
    log_in_until_full(standbys[0])
    stored = read(three, f"sys/leases/lookup/{mount.path}/login/?list=true")["keys"]
    assert len(issued) <= len(stored) == counter(three, "web") == limit
    assert tokens(three, mount) == {"web": limit}


def test_restore_and_dr_promotion_bring_the_quota_and_its_count(fresh_cluster):
    primary, secondary = fresh_cluster(size=1), fresh_cluster(size=1)
    mount = approle(primary, "web")
    set_quota(primary, "web", path=mount.path, max_leases=3)
    assert logins(mount, "web", 1) == [200]
    archive = save(primary)
    assert mount.send("DELETE", f"/{QUOTAS}web").ok
    assert logins(mount, "web", 4) == [200] * 4
    restore(primary, archive)
    assert counter(primary, "web") == 1

    token = replicate(primary, secondary)
    assert logins(mount, "web", 1) == [200]
    await_sync(primary, secondary)
    primary.stop_all()
    post(secondary, DR + "secondary/promote", dr_operation_token=token, force=True)
    mount.cluster = secondary
    secondary.await_active()
    assert logins(mount, "web", 2) == [200, 429]


def test_usage_names_the_source_in_the_api_the_cli_and_metrics(single):
    node, root = single.nodes[0], single.root_token
    mount = approle(single, "web", "job")
    set_quota(single, "job", path=mount.path, role="job", max_leases=1)
    assert logins(mount, "web", 3) + logins(mount, "job", 2) == [200] * 4 + [429]
    single.mount_kv("big")
    for number in range(3):
        post(single, f"big/{number}", value="x" * 100_000)
    assert tokens(single, mount) == {"web": 3, "job": 1}

    def sizes():
        rows, state = read(single, USAGE)["mounts"], numbers(node, root)
        assert sum(row["entries"] for row in rows) == state["holdfast_state_entries"]
        assert sum(row["bytes"] for row in rows) == state["holdfast_state_bytes"]
        return rows

    largest, *others = await_that("sizes that add up", sizes)
    assert (largest["mount"], largest["entries"]) == ("big/", 3)
    assert {"core/", "sys/", "auth/token/", f"{mount.path}/"} <= {row["mount"] for row in others}
    assert numbers(node, root, mount="big/")["holdfast_usage_bytes"] == largest["bytes"]
    assert numbers(node, root, mount=f"{mount.path}/", role="web")["holdfast_usage_tokens"] == 3
    quota = numbers(node, root, name="job")
    assert quota == {"vault_quota_lease_count_counter": 1, "vault_quota_lease_count_max": 1}
    assert numbers(node, root)["vault_quota_lease_count_violation"] >= 1
    assert all(f"`{name}`" in DOCUMENTED for name in quota)

    command = [program_of("holdfast"), "operator", "usage"]
    shown = subprocess.check_output(command, env=Bao(node, root).environment, text=True)
    lines = [line.split() for line in shown.splitlines()]
    assert ["big/", "3", str(largest["bytes"])] in lines and [f"{mount.path}/", "web", "3"] in lines
    assert node.read(USAGE, mount.put("login", role_id="web")["client_token"]) == 403
    assert mount.send("DELETE", f"/sys/{mount.path}").ok
