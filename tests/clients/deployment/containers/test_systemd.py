"""The .deb under a running systemd. `make container-test` runs this file."""

import contextlib
import pathlib
import shutil

import packages
import pytest
from engine import debian, private_network
from packages import PACKAGING, run
from servers import start_process
from waiting import await_that
from workload import assert_serves, connect, initialize, locked_kib, write_20_mib


class Machine:
    """Debian, booted by systemd-nspawn."""

    def __init__(self, process):
        self.children = pathlib.Path(f"/proc/{process.pid}/task/{process.pid}/children")

    def init(self):
        (pid,) = self.children.read_text().split()
        assert pathlib.Path(f"/proc/{pid}/comm").read_text() == "systemd\n"
        return pid

    def sh(self, script):
        command = ["nsenter", f"--target={self.init()}", "--all", "sh", "-ec", script]
        return run(*command, env={"PATH": "/usr/sbin:/usr/bin"}).strip()

    def show(self, name):
        return self.sh(f"systemctl show --value --property={name} holdfast")

    def log(self):
        return self.sh("journalctl --output=cat --unit=holdfast")

    def install(self, deb):
        """Keeps the packaged configuration, and adds an auto seal through the environment."""
        self.sh(f"""
            dpkg --install /mnt/{deb}
            cd /etc/holdfast
            install -m 0644 /mnt/secrets/tls.crt cert.pem
            install -m 0640 -g holdfast /mnt/secrets/tls.key key.pem
            printf 'BAO_%s\\n' SEAL_TYPE=static STATIC_SEAL_CURRENT_KEY_ID=1 \
                STATIC_SEAL_CURRENT_KEY=$(cat /mnt/secrets/seal-key) > holdfast.env
        """)
        assert self.show("ActiveState") == "inactive"
        self.sh("systemctl enable --now holdfast")


@contextlib.contextmanager
def booted(directory, files, capability):
    root = directory / "machine"
    root.mkdir()
    run("tar", "-xf", debian("systemd"), "-C", root)
    command = ["systemd-nspawn", "--register=no", "--keep-unit", "--console=passive", "--boot"]
    command += [f"--directory={root}", f"--bind-ro={files}:/mnt", "--link-journal=no", capability]
    # The unit then cannot raise its limit on locked memory.
    command += ["--rlimit=MEMLOCK=65536", "--drop-capability=CAP_SYS_RESOURCE"]
    with private_network(), (directory / "log").open("wb") as log:
        # The packaged configuration advertises a private address.
        run("ip", "link", "add", "eth0", "up", "type", "bridge")
        run("ip", "address", "add", "10.0.0.1/24", "dev", "eth0")
        machine = Machine(process := start_process(command, log))
        try:
            started = "systemctl is-active multi-user.target"
            await_that(f"the boot; see {log.name}", lambda: machine.sh(started))
            try:
                yield machine
            finally:
                print(machine.log())
        finally:
            process.terminate()
            process.wait(timeout=120)
            shutil.rmtree(root)


@pytest.fixture(scope="module")
def files(tmp_path_factory, last_release):
    directory, (tree, program) = tmp_path_factory.mktemp("files"), last_release
    packages.build(directory / "new")
    run("env", "GZIP_LEVEL=1", tree / "src/packaging/dist.sh", program, directory / "old")
    run(PACKAGING / "cluster/make-secrets.sh", directory / "secrets")
    return directory


def filled(files):
    """Returns a root client and what it wrote. No retry: a started unit must be ready."""
    client = connect(8200, files / "secrets")
    client.token = initialize(client)
    await_that("the unseal", client.is_authenticated)
    return client, write_20_mib(client)


@pytest.mark.parametrize("option", ["--capability", "--drop-capability"])
def test_service_starts_reloads_restarts_and_stops(tmp_path, files, option):
    """Without CAP_IPC_LOCK, systemd-nspawn also denies munlock."""
    with booted(tmp_path, files, f"{option}=CAP_IPC_LOCK") as machine:
        machine.install("new/*.deb")
        client, values = filled(files)
        pid = machine.show("MainPID")
        assert machine.sh(f"stat -c %U /proc/{pid}") == "holdfast"
        is_locked = locked_kib(machine.sh(f"cat /proc/{pid}/status")) > 20 << 10
        assert is_locked == (option == "--capability")
        assert ("memory is locked" if is_locked else "memory is not locked") in machine.log()

        machine.sh("""
            echo 'audit "file" "a" { options { file_path = "/var/log/holdfast/a" } }' \
                >> /etc/holdfast/holdfast.hcl
            systemctl reload holdfast
        """)
        audited = "grep -c bulk/0 /var/log/holdfast/a"
        await_that("the reload", lambda: client.read("bulk/0") and machine.sh(audited))
        assert (machine.show("MainPID"), machine.show("ActiveState")) == (pid, "active")

        machine.sh(f"kill -KILL {pid}")
        await_that("the restart", lambda: machine.show("NRestarts") == "1")
        await_that("the unseal", client.is_authenticated)
        assert_serves(client, values)

        machine.sh("systemctl stop holdfast")
        assert (machine.show("Result"), machine.show("ExecMainStatus")) == ("success", "0")


def test_upgrade_leaves_the_restart_to_the_operator_and_removal_stops(tmp_path, files):
    with booted(tmp_path, files, "--capability=CAP_IPC_LOCK") as machine:
        machine.install("old/*.deb")
        client, values = filled(files)
        pid = machine.show("MainPID")
        machine.sh("dpkg --install /mnt/new/*.deb")
        assert (machine.show("MainPID"), machine.show("NeedDaemonReload")) == (pid, "no")
        assert_serves(client, values)

        machine.sh(f"! cmp -s /proc/{pid}/exe /usr/bin/holdfast")
        machine.sh("systemctl restart holdfast")
        await_that("the unseal", client.is_authenticated)
        assert_serves(client, values)

        machine.sh("dpkg --purge holdfast; ! pidof holdfast")
        assert machine.sh("find /var/lib/holdfast -name node.json")
