"""libpq and pgx connection options, and X.509 v1 certificates, against a real PostgreSQL."""

import contextlib
import os
import subprocess

import pytest
from databases import Postgres
from servers import Tls, free_port, program_of, start_process
from test_ha_only import SharedNode
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("Holdfast overrides or refuses unsafe options")


@pytest.fixture(scope="module")
def database():
    with contextlib.closing(Postgres()) as database:
        yield database.start()


@pytest.fixture
def launch(tmp_path):
    nodes = []

    def launch(url, extra="", **environment):
        storage = f'storage "postgresql" {{\n connection_url = "{url}"\n {extra}\n}}\n'
        node = SharedNode(f"node{len(nodes)}", tmp_path, storage, elects=False)
        nodes.append(node)
        with node.log.open("wb") as log:
            command = [program_of("holdfast"), "server", f"-config={node.config}"]
            node.process = start_process(command, log, {"HOME": str(tmp_path), **environment})
        return node

    yield launch
    for node in nodes:
        node.kill()


def has_started(node):
    await_that("a start or an exit", lambda: node.process.poll() is not None or node.is_open())
    return node.process.poll() is None


def assert_starts(node):
    assert has_started(node), node.log_tail()
    assert node.health() == 501


def assert_refused(node, reason):
    assert not has_started(node)
    assert reason in node.log.read_text()
    assert "hunter2" not in node.log.read_text()


@pytest.mark.parametrize(
    "options",
    [
        "client_encoding=LATIN1&target_session_attrs=primary&TimeZone=Europe/Berlin",
        "default_query_exec_mode=simple_protocol&statement_cache_capacity=0&pool_max_conns=4",
        "gssencmode=disable&sslcompression=0&keepalives_count=3&sslsni=0&application_name=a@b",
        "channel_binding=require&require_auth=scram-sha-256&ssl_min_protocol_version=TLSv1.3",
    ],
)
def test_options_are_accepted(database, launch, options):
    assert_starts(launch(f"{database.url}&{options}"))


@pytest.mark.parametrize(
    "schema, options",
    [
        ("a", "search_path=a,public&statement_timeout=9000&synchronous_commit=off"),
        ("b", "options=-c+search_path%3Db+-cstatement_timeout%3D9s+--synchronous-commit%3Dlocal"),
    ],
)
def test_parameters_apply_to_writes_but_never_weaken_them(database, launch, schema, options):
    database.query(f"CREATE SCHEMA {schema}")
    node = launch(f"{database.url}&{options}")
    assert_starts(node)
    table = f"{schema}.openbao_kv_store"
    seen = "current_setting('statement_timeout') || ' ' || current_setting('synchronous_commit')"
    database.query(f"ALTER TABLE {table} ADD seen text DEFAULT {seen}")
    body = {"secret_shares": 1, "secret_threshold": 1}
    node.unseal(node.request("PUT", "sys/init", json=body).json()["keys"])
    assert database.query(f"SELECT DISTINCT seen FROM {table} WHERE key <> 'fence'") == ["9s on"]


@pytest.mark.parametrize(
    "options, reason",
    [
        ("serch_path=hunter2", 'unknown option "serch_path"'),
        ("statement_timeout=hunter2", 'invalid value for option "statement_timeout"'),
        ("sslpassword=a&hunter2=b", "unknown option number 4"),
        ("fsync=off", 'no permission to set option "fsync"'),
        ("search_path=pg_temp", "not durable"),
        ("gssencmode=require", 'cannot enforce option "gssencmode"'),
    ],
)
def test_bad_options_are_refused_without_retrying(database, launch, options, reason):
    assert_refused(launch(f"{database.url}&{options}", "max_connect_retries = 0"), reason)


def test_password_and_service_files(database, launch, tmp_path):
    passfile = tmp_path / "passwords"
    passfile.write_text(f"*:{database.port}:postgres:vault:{database.password}\n*:*:*:*:hunter2\n")
    place = (
        f"host=127.0.0.1,127.0.0.1 port={free_port()},{database.port} user=vault dbname=postgres"
    )
    assert_starts(launch(f"{place} passfile='{passfile}'"))
    assert_starts(launch(place, PGPASSFILE=str(passfile)))
    passfile.rename(tmp_path / ".pgpass")
    assert_starts(launch(f"{place} host={database.directory} port={database.port} sslmode=require"))
    (tmp_path / ".pg_service.conf").write_text("\n".join(["[db]", *place.split(), "[x]", "a=b"]))
    assert_starts(launch("service=db", PGUSER="overridden"))
    assert_refused(launch(place, PGPASSWORD="hunter2"), "password authentication failed")


def test_zero_retries_waits_for_the_database(database, launch):
    database.kill()
    try:
        node = launch(database.url, "max_connect_retries = 0")
        await_that("retries", lambda: node.log.read_text().count("not ready") > 3)
    finally:
        database.start()
    assert_starts(node)


def test_sigterm_stops_a_server_that_waits_for_the_database(launch, tmp_path):
    node = launch(f"host={tmp_path} user=vault", "max_connect_retries = 0")
    await_that("a retry", lambda: "not ready" in node.log.read_text())
    node.process.terminate()
    assert node.process.wait(30) == 0


def issue_version_1(folder, name, key_type):
    """Writes NAME.crt and NAME.key, issued by NAME.ca. All CAs have the same subject."""

    def openssl(arguments):
        command = ["openssl", *arguments.split()]
        return subprocess.run(command, cwd=folder, check=True, capture_output=True).stdout

    request = f"req -nodes -newkey {key_type}"
    openssl(f"{request} -x509 -subj /CN=ca -keyout ca.key -out {name}.ca")
    openssl(f"{request} -subj /CN=vault -keyout {name}.key -out csr")
    # OpenSSL 3.2 and later issue v1 only on request.
    usage = subprocess.run(["openssl", "req", "-help"], capture_output=True, check=True)
    is_new = b"-x509v1" in usage.stdout + usage.stderr
    sign = "req -x509v1 -config /dev/null" if is_new else "x509 -req -set_serial 1"
    openssl(f"{sign} -in csr -CA {name}.ca -CAkey ca.key -days 2 -out {name}.crt")
    assert b"Version: 1" in openssl(f"x509 -in {name}.crt -text")
    return [folder / f"{name}.{suffix}" for suffix in ("crt", "key", "ca")]


@pytest.mark.parametrize("key_type", ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256"])
def test_version_1_certificates(database, launch, key_type):
    certificate, key, ca = issue_version_1(database.directory, "server", key_type)
    client, client_key, other_ca = issue_version_1(database.directory, "client", key_type)
    os.chown(key, database.user.pw_uid, database.user.pw_gid)
    database.kill()
    database.start(ssl_cert_file=certificate, ssl_key_file=key, ssl_ca_file=other_ca)
    url = database.url.partition("?")[0] + "?sslmode="
    sessions = (
        "SELECT DISTINCT version, client_dn FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) "
        "WHERE application_name = 'holdfast'"
    )
    try:
        for options, expected in [
            ("prefer", "TLSv1.3|"),
            ("require&ssl_max_protocol_version=TLSv1.2", "TLSv1.2|"),
            (f"require&sslrootcert={ca}&sslcert={client}&sslkey={client_key}", "TLSv1.3|/CN=vault"),
        ]:
            assert_starts(launch(url + options))
            assert expected in database.query(sessions)
        assert_refused(launch(f"{url}require&sslrootcert={other_ca}"), "UnknownIssuer")
        assert_refused(launch(f"{url}verify-full&sslrootcert={ca}"), "subjectAltName")
        assert_refused(launch(f"{url}require&sslcert={client}&sslkey={key}"), "does not match")
    finally:
        database.kill()
        database.start()


def test_system_roots_include_ssl_cert_file(database, launch):
    tls = Tls(database.directory / "trusted")
    os.chown(tls.key, database.user.pw_uid, database.user.pw_gid)
    database.kill()
    database.start(ssl_cert_file=tls.certificate, ssl_key_file=tls.key)
    url = database.url.partition("?")[0] + "?sslrootcert=system"
    try:
        assert_refused(launch(url), "UnknownIssuer")
        assert_starts(launch(url, SSL_CERT_FILE=str(tls.certificate)))
        # verify-ca checks no name, so it must not trust every certificate of that store.
        unnamed = url.replace("sslrootcert=system", "sslmode=verify-ca")
        assert_refused(launch(unnamed, SSL_CERT_FILE=str(tls.certificate)), "UnknownIssuer")
    finally:
        database.kill()
        database.start()
