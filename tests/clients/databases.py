"""A real PostgreSQL on loopback, reached by TLS, in a directory of its own, run
by an unprivileged user: it refuses to run as root."""

import contextlib
import os
import pathlib
import pwd
import select
import shutil
import signal
import socket
import socketserver
import subprocess
import tempfile
import threading

from servers import REPOSITORY, Tls, die_with_parent, free_port, start_process
from waiting import await_that


def _programs():
    """The newest version that Debian has installed, or else the one on PATH."""
    found = sorted(pathlib.Path("/usr/lib/postgresql").glob("*/bin"), key=lambda p: int(p.parent.name))
    found = [path for path in found if (path / "initdb").exists()]
    if found:
        return found[-1]
    initdb = shutil.which("initdb")
    assert initdb, "PostgreSQL is missing: install it and add initdb to PATH"
    return pathlib.Path(initdb).resolve().parent


def _session(command: list, environment: dict | None) -> subprocess.Popen:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(command, env=environment, text=True, bufsize=1, **pipes)


def _is_zombie(pid: str) -> bool:
    return "State:\tZ" in pathlib.Path(f"/proc/{pid}/status").read_text()


class Postgres:
    """One database server; `kill` and `start` as often as one likes."""

    def __init__(self, primary=None):
        """With `primary`, a streaming replica of that server."""
        # Not below pytest's directory, which only its owner may enter.
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="holdfast-postgres-"))
        self.data = self.directory / "data"
        self.log = self.directory / "log"
        self.port = free_port()
        self.user = pwd.getpwnam("postgres" if os.geteuid() == 0 else pwd.getpwuid(os.geteuid()).pw_name)
        self.password = "only-for-tests-3f9a"
        self.process = None
        self.programs = _programs()
        self.tls = primary.tls if primary else Tls(self.directory / "tls")
        # It takes no key that others may read.
        self.tls.key.chmod(0o600)
        secret = self.directory / "password"
        secret.write_text(self.password)
        for path in (self.directory, self.tls.key, secret):
            os.chown(path, self.user.pw_uid, self.user.pw_gid)
        if primary:
            source = primary.url.partition("?")[0]
            self._run("pg_basebackup", "-D", self.data, "-d", source, "-R", "-N", "-c", "fast")
            return
        self._run(
            "initdb", "--pgdata", self.data, "--username", "vault", "--pwfile", secret,
            "--auth", "scram-sha-256", "--encoding", "UTF8", "--locale", "C.UTF-8", "--no-sync",
        )  # fmt: skip

    def _run(self, program, *arguments):
        done = subprocess.run(
            [self.programs / program, *arguments],
            preexec_fn=self._become_user,
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert done.returncode == 0, f"{program}: {done.stdout}{done.stderr}"

    def _become_user(self):
        if os.geteuid() == 0:
            os.setgroups([])
            os.setgid(self.user.pw_gid)
            os.setuid(self.user.pw_uid)
        die_with_parent()

    @property
    def url(self):
        place = f"postgres://vault:{self.password}@127.0.0.1:{self.port}/postgres"
        return f"{place}?sslmode=verify-full&sslrootcert={self.tls.certificate}"

    def start(self, **settings):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [
                    self.programs / "postgres", "-D", self.data, "-p", str(self.port),
                    "-c", "listen_addresses=127.0.0.1", "-c", f"unix_socket_directories={self.directory}",
                    "-c", "ssl=on", "-c", f"ssl_cert_file={self.tls.certificate}",
                    "-c", f"ssl_key_file={self.tls.key}",
                    *(f"--{name}={value}" for name, value in settings.items()),
                ],  # fmt: skip
                preexec_fn=self._become_user,
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        await_that("the database", lambda: self.query("SELECT 1") == ["1"])
        return self

    def promote(self):
        assert self.query("SELECT pg_promote()") == ["t"]

    def await_replay(self, primary):
        (position,) = primary.query("SELECT pg_current_wal_lsn()")
        caught_up = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
        await_that("the replica", lambda: self.query(caught_up) == ["t"])

    def stop_replay(self):
        """The replica receives nothing more, and so lags."""
        self.query("ALTER SYSTEM SET primary_conninfo = ''")
        self.query("SELECT pg_reload_conf()")
        await_that("the stream to end", lambda: not self.query("SELECT pid FROM pg_stat_wal_receiver"))

    def kill(self):
        """As a crash: SIGKILL for the server and all its sessions."""
        if self.process is None:
            return
        children = self._signal_children(signal.SIGKILL)
        # PostgreSQL refuses to start while an old process holds its shared memory.
        await_that("the sessions to exit", lambda: all(map(_is_zombie, children)))
        self.process.kill()
        self.process.wait()
        self.process = None
        (self.data / "postmaster.pid").unlink(missing_ok=True)

    @contextlib.contextmanager
    def frozen(self):
        """Connections stay, and nothing is answered."""
        self._signal_children(signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal_children(signal.SIGCONT)
            self.process.send_signal(signal.SIGCONT)

    def _signal_children(self, number):
        """Returns the children's PIDs. Leaves the server stopped, so that it forks and reaps none."""
        pid = self.process.pid
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        children = pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        for child in children:
            os.kill(int(child), number)
        return children

    def query(self, statement, code=0):
        """The rows, one text each. `code=None`: however it ends."""
        done = subprocess.run(
            [self.programs / "psql", self.url.partition("?")[0], "-qAtX", "-c", statement],
            capture_output=True,
            text=True,
            timeout=30,
        )
        assert code is None or done.returncode == code, done.stderr
        return done.stdout.splitlines()

    def admits(self, user: str, password: str) -> bool:
        place = ["-h", "127.0.0.1", "-p", str(self.port), "-U", user, "-d", "postgres"]
        command = [self.programs / "psql", *place, "-Xwc", "SELECT 1"]
        done = subprocess.run(command, env={"PGPASSWORD": password}, capture_output=True, check=False)
        return done.returncode == 0

    def session(self, user: str, password: str) -> subprocess.Popen:
        """A client that stays connected and reads statements from its input."""
        place = ["-h", "127.0.0.1", "-p", str(self.port), "-U", user, "-d", "postgres"]
        return _session([self.programs / "psql", *place, "-qAtXw"], {"PGPASSWORD": password})

    def users(self) -> list[str]:
        return self.query("SELECT rolname FROM pg_roles")

    def close(self):
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)


class MariaDb:
    """One server, whose account `vault` may do everything."""

    password = "only-for-tests-3f9a"

    def __init__(self, tls: Tls | None = None) -> None:
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="holdfast-mariadb-"))
        self.port, socket_path = free_port(), self.directory / "socket"
        program = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
        assert program, "MariaDB is missing: `make system-tools` installs it"
        options = ["--no-defaults", f"--datadir={self.directory}/data", "--innodb-log-file-size=8M"]
        options += ["--user=root"] * (os.geteuid() == 0) + ["--skip-name-resolve"]
        install = ["mariadb-install-db", *options, "--skip-test-db"]
        subprocess.run(install, check=True, capture_output=True, timeout=120)
        setup = self.directory / "setup.sql"
        setup.write_text(f"GRANT ALL ON *.* TO vault IDENTIFIED BY '{self.password}' WITH GRANT OPTION;\n")
        options += [f"--port={self.port}", "--bind-address=127.0.0.1", f"--socket={socket_path}"]
        plugins = REPOSITORY / "target/tools/mariadb-server/usr/lib/mysql/plugin"
        assert plugins.exists(), "MariaDB's plugins are missing: `make tools` installs them"
        options += [f"--plugin-dir={plugins}"]
        options += [f"--ssl-cert={tls.certificate}", f"--ssl-key={tls.key}"] if tls else []
        with (self.directory / "log").open("ab") as log:
            self.process = start_process([program, *options, f"--init-file={setup}"], log)
        await_that("MariaDB", lambda: self.query("SELECT 1") == ["1"])

    def client(self, statement: str, user: str, password: str) -> subprocess.CompletedProcess:
        place = ["--no-defaults", "-h127.0.0.1", f"-P{self.port}", f"-u{user}", f"-p{password}"]
        command = ["mariadb", *place, "-NBre", statement]
        return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)

    def query(self, statement: str) -> list[str]:
        done = self.client(statement, "vault", self.password)
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    def admits(self, user: str, password: str) -> bool:
        return self.client("SELECT 1", user, password).returncode == 0

    def session(self, user: str, password: str) -> subprocess.Popen:
        place = ["--no-defaults", "-h127.0.0.1", f"-P{self.port}", f"-u{user}", f"-p{password}"]
        return _session(["mariadb", *place, "-NBn", "--skip-reconnect"], None)

    def users(self) -> list[str]:
        return self.query("SELECT User FROM mysql.user")

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.directory, ignore_errors=True)


class PgBouncer:
    """A pooler in transaction mode. It resets the server session after every transaction,
    so a client that relies on session state fails every time rather than occasionally."""

    def __init__(self, database: Postgres, user: str = "vault") -> None:
        program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
        assert program, "pgbouncer is missing: `make system-tools` installs it"
        port = free_port()
        self.url = f"postgres://{user}:{database.password}@127.0.0.1:{port}/postgres?sslmode=disable"
        users, config = database.directory / "users.txt", database.directory / "pgbouncer.ini"
        users.write_text(f'"{user}" "{database.password}"\n')
        self.config, self.target = config, database.port
        config.write_text(
            f"[databases]\npostgres = host=127.0.0.1 port={database.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            f"auth_type = md5\nauth_file = {users}\npool_mode = transaction\n"
            "default_pool_size = 40\nserver_round_robin = 1\nserver_reset_query_always = 1\n"
            "server_login_retry = 0\napplication_name_add_host = 1\n"
        )
        with database.log.open("ab") as log:
            self.process = subprocess.Popen(
                [program, config], preexec_fn=database._become_user, stdout=log, stderr=log
            )
        await_that("PgBouncer", lambda: not socket.create_connection(("127.0.0.1", port)).close())

    def point_at(self, database: Postgres) -> None:
        """As after a failover. Clients keep their connections."""
        text = self.config.read_text()
        self.config.write_text(text.replace(f"port={self.target}\n", f"port={database.port}\n"))
        self.target = database.port
        self.process.send_signal(signal.SIGHUP)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


class Relay(socketserver.ThreadingTCPServer):
    """The way to a port of loopback: a network that fails when it is told to."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, port):
        super().__init__(("127.0.0.1", 0), None)
        self.port = self.server_address[1]
        self.behind = ("127.0.0.1", port)
        self.is_cut = False
        self.bytes_passed = 0
        self.bytes_max = float("inf")
        # Loses the reply to the next request that has these bytes.
        self.deaf_after = None
        self.passes = threading.Event()
        self.passes.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, near, _):
        with contextlib.suppress(OSError), socket.create_connection(self.behind) as far:
            other = {near: far, far: near}
            while not self.is_cut:
                self.passes.wait()
                for ready in select.select([near, far], [], [], 0.1)[0]:
                    data = ready.recv(65536)
                    if not data or self.bytes_max < self.bytes_passed:
                        return
                    self.bytes_passed += len(data)
                    other[ready].sendall(data)
                    if self.deaf_after and self.deaf_after in data:
                        self.deaf_after = None
                        far.recv(65536)
                        return

    @contextlib.contextmanager
    def failing(self, silently):
        """Connections end, new ones at once; or they stay, and nothing arrives
        before the network is mended."""
        if silently:
            self.passes.clear()
        else:
            self.is_cut = True
        try:
            yield
        finally:
            self.is_cut = False
            self.passes.set()

    def close(self):
        self.is_cut = True
        self.shutdown()
        self.server_close()
