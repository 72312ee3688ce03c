"""The database engine against real PostgreSQL and MariaDB."""

import contextlib
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import replicas
from databases import MariaDb, Postgres, Relay
from sessions import Session, mount, root_of
from streams import Stream, grant, metadata, subscriber, summary
from waiting import await_that

CREATION = {
    Postgres: """CREATE ROLE "{{name}}" LOGIN PASSWORD '{{password}}' VALID UNTIL '{{expiration}}';
        GRANT USAGE ON SCHEMA public TO "{{name}}";""",
    MariaDb: """CREATE USER '{{name}}'@'%' IDENTIFIED BY '{{password}}';
        GRANT SELECT ON *.* TO '{{name}}'@'%';""",
}


@pytest.fixture(scope="module")
def postgres():
    with contextlib.closing(Postgres()) as database:
        yield database.start()


@pytest.fixture(scope="module")
def mariadb():
    with contextlib.closing(MariaDb()) as database:
        yield database


@pytest.fixture(params=["postgres", "mariadb"])
def database(request):
    return request.getfixturevalue(request.param)


def account(database, name=None, is_admin=False):
    """A new account, whose password is `first`."""
    name = name or f"u{uuid.uuid4().hex[:8]}"
    if isinstance(database, Postgres):
        quoted = name.replace('"', '""')
        database.query(
            f"""CREATE ROLE "{quoted}" LOGIN {"SUPERUSER" * is_admin} PASSWORD 'first'"""
        )
    else:
        quoted, rights = name.replace("'", "''"), "ALL" if is_admin else "USAGE"
        database.query(
            f"GRANT {rights} ON *.* TO '{quoted}' IDENTIFIED BY 'first' WITH GRANT OPTION"
        )
    return name


def connect(root, database, port=None, **settings):
    """A new mount with the connection `main` and the role `app`."""
    path, port = mount(root, "database"), port or database.port
    plugin, url = {
        Postgres: ("postgresql", "postgres://{{username}}:{{password}}@127.0.0.1:%d/postgres"),
        MariaDb: ("mysql", "{{username}}:{{password}}@tcp(127.0.0.1:%d)/"),
    }[type(database)]
    access = {"username": account(database, is_admin=True), "password": "first"}
    access |= {"plugin_name": f"{plugin}-database-plugin", "connection_url": url % port}
    root.put(f"{path}/config/main", allowed_roles="*", **access | settings)
    role(root, path, database)
    return path


def role(root, path, database, before="", **settings):
    creation = before + CREATION[type(database)]
    root.put(f"{path}/roles/app", db_name="main", creation_statements=creation, **settings)


def create(session, path):
    answer = session.send("GET", f"{path}/creds/app")
    assert answer.ok, answer.text
    return answer.json()["lease_id"], answer.json()["data"]


def await_gone(database, name, seconds=60):
    await_that(f"{name} to be dropped", lambda: name not in database.users(), seconds)


def test_account_ends_with_its_lease_its_token_or_its_mount(cluster, database):
    root = root_of(cluster)
    path = connect(root, database)
    role(root, path, database, default_ttl="1h", max_ttl="2h")
    holder = root.holder({f"{path}/creds/app": ["read"]})
    (lease, first), (_, second), (_, third) = (create(it, path) for it in (root, holder, root))
    assert database.admits(first["username"], first["password"])
    assert not database.admits(first["username"], second["password"])

    renewed = root.send("PUT", "sys/leases/renew", {"lease_id": lease, "increment": "9h"}).json()
    assert 7000 < renewed["lease_duration"] <= 7200
    assert 7000 < root.put("sys/leases/lookup", lease_id=lease)["ttl"] <= 7200
    root.put("sys/leases/revoke", lease_id=lease, sync=True)
    assert first["username"] not in database.users()
    holder.put("auth/token/revoke-self")
    await_gone(database, second["username"])

    role(root, path, database, default_ttl="2s")
    await_gone(database, create(root, path)[1]["username"])
    assert third["username"] in database.users()
    root.ok("DELETE", f"sys/mounts/{path}")
    assert third["username"] not in database.users()


def test_root_and_static_passwords_rotate(cluster, database):
    root = root_of(cluster)
    path, name = connect(root, database), account(database)
    admin = root.get(f"{path}/config/main")["connection_details"]
    assert "password" not in admin
    root.put(f"{path}/rotate-root/main")
    assert not database.admits(admin["username"], "first")

    root.put(f"{path}/static-roles/s", db_name="main", username=name, rotation_period="1h")
    first = root.get(f"{path}/static-creds/s")["password"]
    assert database.admits(name, first) and not database.admits(name, "first")
    root.put(f"{path}/rotate-role/s")
    second = root.get(f"{path}/static-creds/s")["password"]
    assert database.admits(name, second) and not database.admits(name, first)
    root.put(f"{path}/static-roles/s", username=name, rotation_period="5s")
    await_that("a rotation", lambda: root.get(f"{path}/static-creds/s")["password"] != second)
    root.ok("DELETE", f"{path}/static-roles/s")


@pytest.mark.beyond_openbao("has no events")
def test_rotations_send_events(cluster, postgres):
    root = root_of(cluster)
    path, name = connect(root, postgres), account(postgres)
    everything = Stream(root, "database/*", prefix=path)
    own = Stream(subscriber(root, "rotations", grant(f"{path}/static-creds/s")))
    root.put(f"{path}/rotate-root/main")
    root.put(f"{path}/static-roles/s", db_name="main", username=name, rotation_period="5s")
    assert summary(everything.next()) == ("database/rotate-root", f"{path}/rotate-root/main")
    for event in (own.next(), own.next()):
        assert summary(event) == ("database/rotate", f"{path}/rotate-role/s")
        assert metadata(event)["name"] == "s"
    root.ok("DELETE", f"{path}/static-roles/s")


@pytest.mark.beyond_openbao("puts names into statements unquoted")
def test_names_stay_text(cluster, database):
    root = root_of(cluster)
    path = connect(root, database, username_template="x-{{.DisplayName}}-{{random 4}}")
    name = account(database, """o'b"; DROP x""")
    root.put(f"{path}/static-roles/s", db_name="main", username=name, rotation_period="1h")
    assert database.admits(name, root.get(f"{path}/static-creds/s")["password"])

    token = root.put("auth/token/create", display_name="""a'"; --""")["client_token"]
    _, made = create(Session(root.node, token), path)
    assert made["username"].startswith("x-token-a") and database.admits(
        *map(made.get, ("username", "password"))
    )


@pytest.mark.beyond_openbao("revokes nothing after a failed creation")
def test_half_made_account_is_dropped_and_its_password_is_in_no_error(cluster, mariadb):
    root = root_of(cluster)
    path = connect(root, mariadb, username_template="half")
    statements = CREATION[MariaDb] + "SELECT `{{password}}`"
    root.put(f"{path}/roles/app", db_name="main", creation_statements=statements)
    answer = root.send("GET", f"{path}/creds/app")
    assert answer.status_code == 500 and "[password]" in answer.text and "Aa1-" not in answer.text
    assert "half" in mariadb.users()
    await_gone(mariadb, "half", 90)


@pytest.mark.beyond_openbao("counts a lease only after six attempts")
def test_lease_that_cannot_be_revoked_is_counted(fresh_cluster, postgres):
    root = root_of(fresh_cluster(size=1))
    path, count = connect(root, postgres), "sys/leases/count?type=irrevocable"
    role(root, path, postgres, revocation_statements="SELECT 1/0")
    lease, _ = create(root, path)
    assert root.get(count) == {"lease_count": 0, "counts": {}}
    assert root.status("PUT", "sys/leases/revoke", {"lease_id": lease, "sync": True}) >= 400
    accessor = root.get("sys/mounts")[f"{path}/"]["accessor"]
    assert root.get(count) == {"lease_count": 1, "counts": {accessor: 1}}
    root.put(f"sys/leases/revoke-force/{path}")
    await_that("no such lease", lambda: root.get(count)["lease_count"] == 0)


def test_dead_database_delays_only_its_own_requests(cluster, postgres, mariadb):
    root = root_of(cluster)
    with contextlib.closing(Relay(postgres.port)) as relay, ThreadPoolExecutor(8) as pool:
        dead, alive = connect(root, postgres, relay.port), connect(root, mariadb)
        role(root, dead, postgres, default_ttl="3s")
        role(root, alive, mariadb, default_ttl="3s")
        stuck = [create(root, dead)[1]["username"] for _ in range(6)]
        with relay.failing(silently=True):
            waiting = [
                pool.submit(root_of(cluster).send, "GET", f"{dead}/creds/app") for _ in range(8)
            ]
            await_gone(mariadb, create(root, alive)[1]["username"], 12)
            root.put("kv/a", v=1)
            assert not any(each.done() for each in waiting)
        for name in stuck:
            await_gone(postgres, name)


@pytest.mark.beyond_openbao("loses the password, and records the lease last")
def test_leader_killed_during_a_creation_and_rotations_loses_nothing(fresh_cluster, postgres):
    cluster = fresh_cluster()
    leader = cluster.await_active()
    root = Session(leader, cluster.root_token)
    path, name = connect(root, postgres, username_template="orphan"), account(postgres)
    # The change is committed, and the leader dies before it hears of that.
    stall = "; COMMIT; SELECT pg_sleep(3)"
    alter = """ALTER ROLE "{{name}}" PASSWORD '{{password}}'""" + stall
    root.put(f"{path}/config/main", root_rotation_statements=alter)
    root.put(f"{path}/static-roles/s", db_name="main", username=name, rotation_period="1h")
    root.put(f"{path}/static-roles/s", rotation_statements=alter)
    root.put(f"{path}/roles/app", creation_statements=CREATION[Postgres] + stall, default_ttl="5s")
    before = root.get(f"{path}/static-creds/s")["password"]

    def stalled():
        return len(postgres.query("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))

    with ThreadPoolExecutor() as pool:
        calls = [("GET", "creds/app"), ("PUT", "rotate-role/s"), ("PUT", "rotate-root/main")]
        for count, (method, route) in enumerate(calls, 1):
            pool.submit(Session(leader, root.token).send, method, f"{path}/{route}")
            await_that(route, lambda count=count: stalled() == count)
        leader.kill()
    assert "orphan" in postgres.users() and not postgres.admits(name, before)
    root = root_of(cluster)
    await_that(
        "the password",
        lambda: postgres.admits(name, root.get(f"{path}/static-creds/s")["password"]),
    )
    await_gone(postgres, "orphan", 90)


@pytest.mark.beyond_openbao("has no DR replication")
def test_dr_secondary_revokes_only_once_it_is_promoted(fresh_cluster, postgres):
    primary, secondary = fresh_cluster(1), fresh_cluster(1)
    token, root = replicas.replicate(primary, secondary), root_of(primary)
    path = connect(root, postgres)
    role(root, path, postgres, default_ttl="5s")
    name = create(root, path)[1]["username"]
    replicas.await_sync(primary, secondary)
    primary.stop_all()
    time.sleep(8)
    assert name in postgres.users()
    replicas.post(
        secondary, replicas.DR + "secondary/promote", dr_operation_token=token, force=True
    )
    await_gone(postgres, name)


@pytest.mark.beyond_openbao("has these faults")
class TestWhereActionsMeet:
    def test_config_write_during_a_root_rotation_loses_no_password(self, cluster, postgres):
        root = root_of(cluster)
        slow = """ALTER ROLE "{{name}}" PASSWORD '{{password}}'; SELECT pg_sleep(2)"""
        path = connect(root, postgres, root_rotation_statements=slow)
        with ThreadPoolExecutor() as pool:
            pool.submit(root_of(cluster).put, f"{path}/rotate-root/main")
            await_that(
                "the rotation",
                lambda: postgres.query(
                    "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
                ),
            )
            assert (
                root.status(
                    "PUT", f"{path}/config/main", {"username": "vault", "verify_connection": False}
                )
                == 400
            )
            root.put(f"{path}/config/main", password="first")
        create(root, path)

    def test_forced_revocation_tries_every_lease(self, cluster, postgres):
        root = root_of(cluster)
        path = connect(root, postgres)
        root.put(
            f"{path}/roles/a",
            db_name="main",
            creation_statements=CREATION[Postgres],
            revocation_statements="FAIL",
        )
        root.get(f"{path}/creds/a")
        names = {create(root, path)[1]["username"] for _ in range(8)}
        root.put(f"sys/leases/revoke-force/{path}")
        assert not names & set(postgres.users())

    def test_revoking_an_expired_lease_reports_the_databases_error(self, cluster, postgres):
        root = root_of(cluster)
        path = connect(root, postgres)
        role(root, path, postgres, default_ttl=1, revocation_statements="FAIL")
        lease, _ = create(root, path)
        await_that("an attempt", lambda: f'path="{path}' in cluster.await_active().log.read_text())
        assert "syntax error" in root.send("PUT", "sys/leases/revoke", {"lease_id": lease}).text
        root.put(f"sys/leases/revoke-force/{path}")

    def test_account_made_during_a_move_does_not_outlive_the_mount(self, cluster, postgres):
        root = root_of(cluster)
        path = connect(root, postgres)
        drop = """COMMIT; SELECT pg_sleep(2); DROP OWNED BY "{{name}}"; DROP ROLE "{{name}}" """
        role(root, path, postgres, revocation_statements=drop)
        create(root, path)
        with ThreadPoolExecutor() as pool:
            pool.submit(root_of(cluster).put, "sys/remount", **{"from": path, "to": f"new-{path}"})
            await_that(
                "the revocation",
                lambda: postgres.query(
                    "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
                ),
            )
            name = create(root, path)[1]["username"]
        root.ok("DELETE", f"sys/mounts/new-{path}")
        assert name not in postgres.users()

    def test_unquoted_account_is_dropped_although_it_holds_the_engines_lock(
        self, cluster, postgres
    ):
        root = root_of(cluster)
        path = connect(root, postgres, username_template="Folded")
        root.put(f"{path}/roles/app", db_name="main", creation_statements="CREATE ROLE {{name}}")
        lease, _ = create(root, path)
        with ThreadPoolExecutor() as pool:
            pool.submit(
                postgres.query, "SELECT pg_advisory_lock(7525352680829580147), pg_sleep(25)", None
            )
            await_that(
                "the lock",
                lambda: postgres.query("SELECT 1 FROM pg_locks WHERE locktype = 'advisory'"),
            )
            root.put("sys/leases/revoke", lease_id=lease)
            postgres.query(
                "SELECT pg_cancel_backend(pid) FROM pg_locks WHERE locktype = 'advisory'"
            )
        assert "folded" not in postgres.users()

    def test_account_that_the_default_would_not_drop_is_not_created(self, cluster, mariadb):
        root = root_of(cluster)
        path = connect(root, mariadb)
        root.put(f"{path}/roles/app", creation_statements="CREATE USER '{{name}}'@'127.0.0.1'")
        assert "revocation_statements" in root.send("GET", f"{path}/creds/app").text

    def test_name_of_a_failed_creation_is_not_given_to_another_lease(self, cluster, postgres):
        root = root_of(cluster)
        path = connect(root, postgres, username_template="repeated")
        role(root, path, postgres, before="FAIL;")
        assert root.status("GET", f"{path}/creds/app") == 500
        role(root, path, postgres)
        assert "has just taken" in root.send("GET", f"{path}/creds/app").text

    def test_dead_database_does_not_hold_up_other_rotations(self, cluster, postgres):
        root = root_of(cluster)
        with contextlib.closing(Relay(postgres.port)) as relay:
            path = connect(root, postgres, relay.port)
            root.put(
                f"{path}/config/alive",
                plugin_name="postgresql-database-plugin",
                connection_url=postgres.url,
                allowed_roles="*",
            )
            for name in ("main", "alive"):
                root.put(
                    f"{path}/static-roles/{name}",
                    db_name=name,
                    username=account(postgres),
                    rotation_period=5,
                )
            with relay.failing(silently=True):
                for _ in range(3):
                    before = root.get(f"{path}/static-creds/alive")["password"]
                    await_that(
                        "a rotation",
                        lambda old=before: (
                            root.get(f"{path}/static-creds/alive")["password"] != old
                        ),
                        14,
                    )
            root.ok("DELETE", f"sys/mounts/{path}")

    def test_password_in_a_url_is_not_read_back(self, cluster, postgres):
        root = root_of(cluster)
        path = connect(root, postgres)
        for url in ("host=a password = hunter2", "postgres://a:hunter2@b/c?sslpassword=hunter2"):
            root.put(f"{path}/config/main", connection_url=url, verify_connection=False)
            assert "hunter2" not in root.send("GET", f"{path}/config/main").text
