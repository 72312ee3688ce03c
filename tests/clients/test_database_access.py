"""A revoked account loses its access, and a connection does what its settings say."""

import base64
import contextlib
import socket
import socketserver
import threading
import uuid

import pytest
import test_database_engine as engine
from databases import MariaDb, Relay
from sessions import root_of
from test_database_engine import account, await_gone, connect, create
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("leaves some of this access")
postgres, mariadb, database = engine.postgres, engine.mariadb, engine.database
CREATE = """CREATE ROLE "{{name}}" LOGIN PASSWORD '{{password}}';"""
LOGIN = "{{username}}:{{password}}@"


@pytest.fixture
def root(cluster):
    return root_of(cluster)


def ask(session, statement):
    session.stdin.write(f"{statement};\n")
    return session.stdout.readline().strip()


class Schema:
    """A schema with a table, whose owner is the administrator of a new mount."""

    def __init__(self, root, postgres, rights="SUPERUSER", query=""):
        self.root, self.postgres, self.name = root, postgres, f"s{uuid.uuid4().hex[:8]}"
        postgres.query(
            f"CREATE ROLE {self.name} LOGIN {rights} PASSWORD 'first';"
            f"CREATE SCHEMA AUTHORIZATION {self.name}; SET ROLE {self.name};"
            f"CREATE TABLE {self.name}.orders AS SELECT 7 AS id"
        )
        url = f"postgres://{LOGIN}127.0.0.1:{postgres.port}/postgres{query}"
        self.path = connect(root, postgres, username=self.name, connection_url=url)

    def grant(self, statements="", **settings):
        """Returns a lease, and the name and password of its account."""
        usual = (
            'GRANT USAGE, CREATE ON SCHEMA $ TO "{{name}}"; GRANT SELECT ON $.orders TO "{{name}}";'
        )
        creation = (CREATE + usual + statements).replace("$", self.name)
        self.root.put(f"{self.path}/roles/app", creation_statements=creation, **settings)
        lease, made = create(self.root, self.path)
        return lease, made["username"], made["password"]

    def is_readable_by(self, name):
        check = f"SELECT has_table_privilege('{name}', '{self.name}.orders', 'SELECT')"
        return self.postgres.query(check) == ["t"]


@pytest.fixture(params=["SUPERUSER", "CREATEROLE"])
def schema(request, root, postgres):
    return Schema(root, postgres, request.param)


def revoke(root, lease):
    return root.send("PUT", "sys/leases/revoke", {"lease_id": lease})


@pytest.mark.parametrize("statements", ["", 'DROP ROLE "{{name}}"'], ids=["default", "own"])
def test_account_that_owns_data_loses_its_access_and_keeps_the_data(schema, postgres, statements):
    lease, name, password = schema.grant(revocation_statements=statements)
    with postgres.session(name, password) as session:
        kept = ask(session, "SELECT lo_create(0)")
        assert ask(session, "BEGIN; ALTER ROLE CURRENT_USER PASSWORD 'mine'; SELECT 1") == "1"
        assert revoke(schema.root, lease).ok == (not statements)
        assert "FATAL" in ask(session, f"SELECT id FROM {schema.name}.orders")
    assert not postgres.admits(name, password) and not schema.is_readable_by(name)
    assert postgres.query(f"SELECT lo_unlink({kept})") == ["1"]
    await_gone(postgres, name)


def test_account_is_dropped_whatever_it_was_granted(schema, postgres):
    postgres.query(
        f"SET ROLE {schema.name}; CREATE ROLE {schema.name}_readers;"
        f"CREATE PROCEDURE {schema.name}.p(a int) LANGUAGE sql AS 'SELECT 1';"
        f"CREATE TYPE {schema.name}.t AS (a int); CREATE SEQUENCE {schema.name}.n;"
        f"CREATE FUNCTION {schema.name}.format(text, text, text, regrole) RETURNS text"
        " LANGUAGE sql AS 'SELECT (1/0)::text'"
    )
    grants = ["EXECUTE ON PROCEDURE $.p", "USAGE ON TYPE $.t", "ALL ON SEQUENCE $.n"]
    grants += ["UPDATE (id) ON $.orders", "$_readers"]
    statements = "".join(f'GRANT {it} TO "{{{{name}}}}";' for it in grants)
    statements += 'ALTER DEFAULT PRIVILEGES IN SCHEMA $ GRANT SELECT ON TABLES TO "{{name}}";'
    statements += 'CREATE POLICY own ON $.orders TO "{{name}}" USING (true)'
    lease, name, password = schema.grant(statements)
    with postgres.session(name, password) as session:
        own = "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC"
        assert ask(session, f"{own}; CREATE TEMPORARY TABLE t (); SELECT 1") == "1"
        assert revoke(schema.root, lease).ok
    assert name not in postgres.users()
    assert postgres.query(f"SELECT id FROM {schema.name}.orders") == ["7"]


def test_revocation_touches_only_the_accounts_grants_and_waits_for_no_migration(schema, postgres):
    other = f"{schema.name}_other"
    postgres.query(f"CREATE SCHEMA {other}; CREATE TABLE {other}.a (); CREATE TABLE {other}.b ()")
    version = f"SELECT xmin FROM pg_class WHERE oid = '{other}.b'::regclass"
    before, (first, name, _), (second, last, _) = (
        postgres.query(version),
        schema.grant(),
        schema.grant(),
    )
    with postgres.session("vault", postgres.password) as migration:
        assert ask(migration, f"BEGIN; ALTER TABLE {other}.a ADD c int; SELECT 1") == "1"
        assert revoke(schema.root, first).ok and name not in postgres.users()
        assert ask(migration, f"ALTER TABLE {schema.name}.orders ADD c int; SELECT 1") == "1"
        assert revoke(schema.root, second).ok
        assert ask(migration, "COMMIT; SELECT 1") == "1"
    assert postgres.query(version) == before
    await_gone(postgres, last)


def test_account_that_an_operator_lets_in_again_is_not_dropped(cluster, postgres):
    root = root_of(cluster, cluster.living.index(cluster.await_active()))
    schema = Schema(root, postgres)
    lease, name, _ = schema.grant('CREATE TABLE $.own (); ALTER TABLE $.own OWNER TO "{{name}}"')
    assert revoke(root, lease).ok
    postgres.query(f'ALTER ROLE "{name}" LOGIN; DROP TABLE {schema.name}.own')

    def undropped():
        text = root.send("GET", "sys/metrics?format=prometheus").text
        return f'undropped_accounts{{mount="{schema.path}/"}} 0' in text

    await_that("the account to be forgotten", undropped)
    assert name in postgres.users()


@pytest.mark.parametrize("statements", ["", "SELECT 1"], ids=["default", "own"])
def test_open_mysql_session_ends_with_the_lease(root, mariadb, statements):
    path = connect(root, mariadb)
    root.put(f"{path}/roles/app", revocation_statements=statements)
    lease, made = create(root, path)
    with mariadb.session(made["username"], made["password"]) as session:
        assert ask(session, "SELECT 1") == "1"
        assert revoke(root, lease).ok
        assert ask(session, "SELECT 1") != "1"
    assert not mariadb.admits(made["username"], made["password"])


def test_search_path_selects_the_table(root, postgres):
    postgres.query("CREATE TABLE public.orders ()")
    schema = Schema(root, postgres, query="?search_path=app,public")
    postgres.query("CREATE SCHEMA app; CREATE TABLE app.orders ()")
    _, name, _ = schema.grant('GRANT DELETE ON orders TO "{{name}}"')
    check = "SELECT has_table_privilege('{}', '{}.orders', 'DELETE')"
    assert [postgres.query(check.format(name, it)) for it in ("app", "public")] == [["t"], ["f"]]


@contextlib.contextmanager
def silent_port():
    """It accepts connections, and says nothing."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def test_postgresql_url_is_honoured(root, postgres):
    name, place = account(postgres, is_admin=True), f"127.0.0.1:{postgres.port}/postgres"
    postgres.query(f"ALTER ROLE {name} PASSWORD 'p@ss'")
    create(root, connect(root, postgres, username=name, password="p%40ss", disable_escaping=True))
    with silent_port() as port:
        url = f"postgres://{LOGIN}127.0.0.1:{port},{place}?connect_timeout=1"
        path = connect(root, postgres, connection_url=url)
    for query, status in (("application_name=a", 200), ("sslcrl=a", 400)):
        body = {"connection_url": f"postgres://{LOGIN}{place}?{query}", "verify_connection": False}
        answer = root.send("PUT", f"{path}/config/main", body)
        assert answer.status_code == status and query.partition("=")[0] in answer.text


def test_mysql_url_is_honoured(root, mariadb):
    with silent_port() as port:
        hosts = f"127.0.0.1:1,127.0.0.1:{port},127.0.0.1:{mariadb.port}"
        url = (
            f"{LOGIN}tcp({hosts})/?timeout=1s&tls=preferred&sql_log_bin=0&time_zone=%27%2B05:00%27"
        )
        path = connect(root, mariadb, connection_url=url)
        mariadb.query("CREATE DATABASE seen")
        record = "CREATE TABLE seen.it AS SELECT @@sql_log_bin AS a, @@time_zone AS b;"
        engine.role(root, path, mariadb, before=record)
        create(root, path)
    assert mariadb.query("SELECT * FROM seen.it") == ["0\t+05:00"]


def test_mysql_trusts_the_systems_authorities(fresh_cluster, tls):
    cluster = fresh_cluster(1, formed=False)
    cluster.nodes[0].environment["SSL_CERT_FILE"] = str(tls.certificate)
    root = root_of(cluster.form(1, 1))
    with contextlib.closing(MariaDb(tls)) as secure:
        url = f"{LOGIN}tcp(127.0.0.1:{secure.port})/?tls=true"
        path = connect(root, secure, connection_url=url)
        assert root.status("PUT", f"{path}/config/main", {"tls_server_name": "other"}) == 400


def test_mariadb_account_with_ed25519_connects(root, mariadb):
    mariadb.query(
        "INSTALL SONAME 'auth_ed25519';"
        "GRANT ALL ON *.* TO edwards IDENTIFIED VIA ed25519 USING PASSWORD('first')"
        " WITH GRANT OPTION"
    )
    create(root, connect(root, mariadb, username="edwards"))


class Garbling(socketserver.BaseRequestHandler):
    """Asks for the password under an RSA key, and sends no such key."""

    def handle(self):
        capabilities = b"\xff\xf7\x21\x02\x00\xff\x01\x15" + bytes(10)
        greeting = b"\x0a8.0.0\0\1\0\0\0saltsalt\0" + capabilities + b"saltsaltsalt\0"
        for number, packet in enumerate(
            [greeting + b"caching_sha2_password\0", b"\1\4", b"\1no key"]
        ):
            self.request.sendall(bytes([len(packet), 0, 0, 2 * number]) + packet)
            self.request.recv(4096)


def test_malformed_answer_is_an_error(root, mariadb):
    with socketserver.TCPServer(("127.0.0.1", 0), Garbling) as server:
        threading.Thread(target=server.handle_request).start()
        body = {"connection_url": f"{LOGIN}tcp(127.0.0.1:{server.server_address[1]})/"}
        answer = root.send("PUT", f"{connect(root, mariadb)}/config/main", body)
    assert answer.status_code == 400 and "malformed" in answer.text


def test_rotation_whose_reply_is_lost_finishes_despite_a_password_history(root):
    with contextlib.closing(MariaDb()) as server, contextlib.closing(Relay(server.port)) as relay:
        server.query("INSTALL SONAME 'password_reuse_check'")
        path, name = connect(root, server, relay.port), account(server)
        root.put(f"{path}/static-roles/s", db_name="main", username=name, rotation_period="1h")
        for route in ("rotate-role/s", "rotate-root/main"):
            relay.deaf_after = b"ALTER USER"
            assert "stays pending" in root.send("PUT", f"{path}/{route}").text
            root.put(f"{path}/{route}")
        assert server.admits(name, root.get(f"{path}/static-creds/s")["password"])
        create(root, path)


@pytest.mark.parametrize("statements", ["SELECT no_such_column", "SELECT no_such_column; SELECT 1"])
def test_refused_rotation_causes_no_failed_login(root, mariadb, statements):
    path, name = connect(root, mariadb), account(mariadb)
    root.put(f"{path}/static-roles/s", db_name="main", username=name, rotation_period="1h")
    root.put(f"{path}/static-roles/s", rotation_statements=statements)
    denials = "SHOW GLOBAL STATUS LIKE 'Access_denied_errors'"
    before = mariadb.query(denials)
    assert [root.status("PUT", f"{path}/rotate-role/s") for _ in range(3)] == [500] * 3
    assert mariadb.query(denials) == before
    root.ok("DELETE", f"{path}/static-roles/s")


def test_password_that_the_database_refuses_is_replaced(root):
    def set_policy(length):
        rule = 'rule "charset" { charset = "abcdefgh" }'
        root.put("sys/policies/password/checked", policy=f"length = {length}\n{rule}")

    with contextlib.closing(MariaDb()) as server:
        set_policy(20)
        path, name = connect(root, server, password_policy="checked"), account(server)
        root.put(f"{path}/static-roles/s", db_name="main", username=name, rotation_period="1h")
        server.query("INSTALL SONAME 'simple_password_check'")
        for kind in ("digits", "letters_same_case", "other_characters"):
            server.query(f"SET GLOBAL simple_password_check_{kind} = 0")
        for length, is_accepted in ((4, False), (20, True)):
            set_policy(length)
            for route in ("rotate-role/s", "rotate-root/main"):
                assert root.send("PUT", f"{path}/{route}").ok == is_accepted
        assert server.admits(name, root.get(f"{path}/static-creds/s")["password"])


def test_mysql_account_cannot_block_its_revocation(root, mariadb):
    path = connect(root, mariadb)
    mariadb.query("CREATE DATABASE scratch; CREATE TABLE scratch.t (a int)")
    root.put(
        f"{path}/roles/app", revocation_statements="DROP DATABASE scratch; DROP USER '{{name}}'"
    )
    lease, made = create(root, path)
    mariadb.query(f"GRANT SELECT ON scratch.* TO '{made['username']}'")
    with mariadb.session(made["username"], made["password"]) as session:
        assert ask(session, "BEGIN; SELECT COUNT(*) FROM scratch.t") == "0"
        assert revoke(root, lease).ok


def test_mysql_administrator_who_cannot_see_sessions_is_warned(root, mariadb):
    path, name = connect(root, mariadb), account(mariadb)
    assert root.status("PUT", f"{path}/config/main", {}) == 204
    assert (
        "PROCESS"
        in root.send("PUT", f"{path}/config/main", {"username": name, "password": "first"}).text
    )


@pytest.mark.parametrize("statements", ["", "ALTER ROLE \"{{name}}\" VALID UNTIL 'epoch'"])
@pytest.mark.parametrize(
    "right", ["EXECUTE ON FUNCTION pg_terminate_backend", "SELECT ON pg_stat_activity"]
)
def test_lease_ends_with_a_warning_if_sessions_are_out_of_reach(root, postgres, right, statements):
    schema = Schema(root, postgres, "CREATEROLE")
    lease, name, password = schema.grant(revocation_statements=statements)
    postgres.query(f"REVOKE {right} FROM PUBLIC")
    with postgres.session(name, password) as session:
        assert ask(session, "SELECT 1") == "1"
        answer = revoke(root, lease)
        postgres.query(f"GRANT {right} TO PUBLIC")
        assert answer.status_code == 200 and "sessions may go on" in answer.text
        assert statements or "ERROR" in ask(session, f"SELECT id FROM {schema.name}.orders")
    assert not postgres.admits(name, password)
    assert root.status("PUT", "sys/leases/lookup", {"lease_id": lease}) == 400


def test_lease_ends_if_the_catalog_of_grants_is_private(root, postgres):
    lease, name, password = Schema(root, postgres, "CREATEROLE").grant()
    postgres.query("REVOKE SELECT ON pg_shdepend FROM PUBLIC")
    answer = revoke(root, lease)
    postgres.query("GRANT SELECT ON pg_shdepend TO PUBLIC")
    assert answer.ok and not postgres.admits(name, password)
    await_gone(postgres, name)


@pytest.mark.parametrize("procedure", ["rds_kill", "az_kill", None])
def test_mysql_administrator_of_a_managed_server_revokes(cluster, root, mariadb, procedure):
    name = account(mariadb)
    mariadb.query(f"GRANT SELECT, PROCESS, CREATE USER, EXECUTE ON *.* TO {name} WITH GRANT OPTION")
    mariadb.query("DROP PROCEDURE IF EXISTS mysql.rds_kill; DROP PROCEDURE IF EXISTS mysql.az_kill")
    if procedure:
        mariadb.query(f"CREATE PROCEDURE mysql.{procedure}(thread BIGINT) KILL thread")
    lease, made = create(root, connect(root, mariadb, username=name))
    with mariadb.session(made["username"], made["password"]) as session:
        assert ask(session, "SELECT 1") == "1"
        answer = revoke(root, lease)
        assert answer.status_code == (204 if procedure else 200), answer.text
        assert (ask(session, "SELECT 1") == "1") == (not procedure)
    for text in (answer.text, cluster.await_active().log.read_text()):
        assert (made["username"] in text and "sessions may go on" in text) == (not procedure)
    assert made["username"] not in mariadb.users()
    assert root.status("PUT", "sys/leases/lookup", {"lease_id": lease}) == 400


def test_passing_mysql_error_keeps_the_lease(root, mariadb):
    lease, made = create(root, connect(root, mariadb))
    with mariadb.session(made["username"], made["password"]) as session:
        assert ask(session, "SELECT 1") == "1"
        mariadb.query("SET GLOBAL max_prepared_stmt_count = 0")
        answer = revoke(root, lease)
        mariadb.query("SET GLOBAL max_prepared_stmt_count = DEFAULT")
        assert answer.status_code == 500 and revoke(root, lease).ok
        assert ask(session, "SELECT 1") != "1"


def test_mysql_takes_an_address_without_a_protocol_and_skips_empty_statements(root, mariadb):
    path = connect(root, mariadb, connection_url=f"{LOGIN}(127.0.0.1:{mariadb.port})/")
    creation = "; " + engine.CREATION[MariaDb].replace(";", ";;")
    revocation = "DROP USER '{{name}}'; ;"
    root.put(f"{path}/roles/app", creation_statements=creation, revocation_statements=revocation)
    lease, made = create(root, path)
    assert mariadb.admits(made["username"], made["password"])
    assert revoke(root, lease).ok and made["username"] not in mariadb.users()


def test_static_role_whose_first_rotation_fails_is_not_stored(root, database):
    path, name = connect(root, database), account(database)
    role = {
        "db_name": "main",
        "username": name,
        "rotation_period": 5,
        "rotation_statements": "FAIL",
    }
    assert "not created" in root.send("PUT", f"{path}/static-roles/s", role).text
    assert root.status("GET", f"{path}/static-roles/s") == 404


def test_full_database_is_not_mistaken_for_a_wrong_password(root, postgres):
    schema = Schema(root, postgres, "CREATEROLE")
    root.put(f"{schema.path}/rotate-root/main")
    postgres.query(f"ALTER ROLE {schema.name} CONNECTION LIMIT 0")
    assert "too many connections" in root.send("GET", f"{schema.path}/creds/app").text


def test_passwords_follow_their_policy(root, database):
    policy = 'length = 12\nrule "charset" { charset = "ab" }\n'
    policy += """rule "charset" { charset = "'" min-chars = 1 }\n"""
    policy += 'rule "charset" { charset = "@/%#" min-chars = 4 }'
    root.put("sys/policies/password/team/a", policy=base64.b64encode(policy.encode()).decode())
    assert root.get("sys/policies/password/team/a") == {"policy": policy}
    assert "team/a" in root.ok("LIST", "sys/policies/password")["keys"]
    path = connect(root, database, password_policy="team/a")
    root.put(f"{path}/rotate-root/main")
    made = create(root, path)[1]
    assert database.admits(made["username"], made["password"])
    for password in (
        made["password"],
        root.get("sys/policies/password/team/a/generate")["password"],
    ):
        assert len(password) == 12 and "'" in password and set(password) <= set("ab'@/%#")
    root.ok("DELETE", "sys/policies/password/team/a")
    assert "no password policy" in root.send("GET", f"{path}/creds/app").text


def test_quota_limits_accounts(root, postgres):
    path = connect(root, postgres)
    lease, _ = create(root, path)
    root.put(f"sys/quotas/lease-count/{path}", path=path, max_leases=2)
    create(root, path)
    before = postgres.users()
    assert root.status("GET", f"{path}/creds/app") == 429 and postgres.users() == before
    assert revoke(root, lease).ok
    create(root, path)
