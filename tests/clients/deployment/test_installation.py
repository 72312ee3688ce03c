"""The .deb and the systemd unit. `make dist-test` runs this file, as root on Debian."""

import os
import re
import signal

import packages
import pytest
from packages import PACKAGING, run
from servers import Bao, free_port, program_of, start_process
from waiting import await_that

UNIT = PACKAGING / "holdfast.service"


class Host:
    """This machine behind overlays, in private mount and process namespaces."""

    def __init__(self, directory):
        script = "set -e; mount -t tmpfs none /run\n"
        for name in ("etc", "usr", "var"):
            upper, work = directory / f"{name}.upper", directory / f"{name}.work"
            upper.mkdir(), work.mkdir()
            options = f"lowerdir=/{name},upperdir={upper},workdir={work}"
            script += f"mount -t overlay -o {options} overlay /{name}\n"
        namespaces = ["unshare", "--mount", "--pid", "--mount-proc", "--kill-child"]
        log = directory / "log"
        with log.open("wb") as output:
            command = ["sh", "-c", script + "echo mounted; exec sleep infinity"]
            self.process = start_process(namespaces + command, output)
        await_that(f"the overlays; see {log}", lambda: log.read_text() == "mounted\n")

    def run(self, script):
        namespaces = f"/proc/{self.process.pid}/ns"
        enter = ["nsenter", f"--mount={namespaces}/mnt", f"--pid={namespaces}/pid_for_children"]
        return run(*enter, "sh", "-ec", script).strip()


@pytest.fixture
def host(tmp_path):
    assert os.geteuid() == 0, "installing a package needs root"
    host = Host(tmp_path)
    yield host
    host.process.kill()
    host.process.wait()


def test_install_run_upgrade_and_purge(host, tmp_path, tls):
    _, deb = packages.build(tmp_path / "dist")
    host.run(f"dpkg --install {deb}")
    assert host.run("stat -c '%U:%G %a' /var/lib/holdfast /etc/holdfast").splitlines() == [
        "holdfast:holdfast 700",
        "root:holdfast 750",
    ]
    assert host.run("systemd-analyze verify holdfast.service 2>&1") == ""
    host.run("systemd-analyze security --offline=true --threshold=20 holdfast.service")

    # The example configuration, moved to loopback.
    port, cluster_port, config = free_port(), free_port(), "/etc/holdfast/holdfast.hcl"
    edits = "s/0.0.0.0|\\{\\{ GetPrivateIP }}/127.0.0.1/;"
    edits += f"s/:8200/:{port}/;s/:8201/:{cluster_port}/;"
    edits += f'/^listener/a cluster_address = "127.0.0.1:{cluster_port}"'
    host.run(f"""
        sed -Ei '{edits}' {config}
        install -m 0644 {tls.certificate} /etc/holdfast/cert.pem
        install -m 0640 -g holdfast {tls.key} /etc/holdfast/key.pem
        setpriv --reuid=holdfast --regid=holdfast --clear-groups --no-new-privs \
            --bounding-set=-all {setting("ExecStart")[0]} > /run/log 2>&1 &
    """)
    client = f"BAO_ADDR=https://127.0.0.1:{port} BAO_CACERT=/etc/holdfast/cert.pem holdfast"
    await_that("storage", lambda: host.run("grep 'storage is open' /run/log || ! cat /run/log"))
    assert "Root Token" in host.run(f"{client} operator init")
    host.run(f"MAINPID=$(pidof holdfast); export MAINPID; {setting('ExecReload')[0]}")
    await_that("the reload", lambda: host.run("grep 'certificates reloaded' /run/log"))

    host.run(f"dpkg --install {deb}")
    assert str(port) in host.run(f"cat {config}")
    host.run("systemctl enable holdfast; kill $(pidof holdfast)")
    await_that("the exit", lambda: host.run("grep ' stopped$' /run/log"))
    checksums = "find /var/lib/holdfast -type f | sort | xargs cksum"
    data = host.run(checksums)
    assert "node.json" in data
    host.run("dpkg --purge holdfast")
    assert host.run(checksums) == data
    assert host.run("find /etc/systemd /etc/holdfast /usr/bin -name 'holdfast?*'") == ""


def setting(key):
    return re.findall(rf"^{key}=(.*)", UNIT.read_text(), re.MULTILINE)


def expand(name):
    """The system calls of a systemd group, or the one named."""
    if not name.startswith("@"):
        return {name}
    lines = run("systemd-analyze", "syscall-filter", name).splitlines()[1:]
    members = [line.strip() for line in lines if line.strip() and "#" not in line]
    return set().union(*map(expand, members))


def allowed_system_calls():
    allowed = set()
    for value in setting("SystemCallFilter"):
        calls = set().union(*map(expand, value.lstrip("~").split()))
        allowed = allowed - calls if value.startswith("~") else allowed | calls
    return allowed


@pytest.mark.parametrize("wal_io", ["direct", "mmap"])
def test_unit_allows_what_the_server_does(fresh_cluster, tmp_path, tls, wal_io):
    cluster = fresh_cluster(size=2, formed=False, tls=tls, wal_io=f'"{wal_io}"')
    node, other = cluster.nodes
    template = r'{{ GetAllInterfaces | include \"network\" \"127.0.0.0/8\" | attr \"address\" }}'
    config = node.config.read_text().replace("disable_mlock", "disable_core_dumps")
    config = config.replace('api_addr = "https://127.0.0.1', f'api_addr = "https://{template}')
    node.config.write_text(f"""{config}
        pid_file = "{tmp_path}/pid"
        log_file = "{tmp_path}/holdfast.log"
        unsafe_allow_api_audit_creation = true
        listener "unix" {{
          address = "{tmp_path}/s"
          socket_mode = "660"
          socket_user = "{os.getuid()}"
          socket_group = "{os.getgid()}"
        }}
    """)
    trace = tmp_path / "trace"
    strace = ["strace", "--follow-forks", "--daemonize", f"--output={trace}"]
    with node.log.open("wb") as log:
        command = [program_of("holdfast"), "server", f"-config={node.config}"]
        node.process = start_process(strace + command, log)
    await_that("storage", node.is_open)
    cluster.initialise(1, 1)
    node.unseal(cluster.keys)
    bao = Bao(cluster.await_active(), cluster.root_token)
    bao.run("audit", "enable", "file", f"file_path={tmp_path}/audit.log")
    cluster.mount_kv()
    bao.run("write", "kv/a", "b=c")
    for verb in ("save", "restore"):
        bao.run("operator", "raft", "snapshot", verb, tmp_path / "snapshot")
    cluster.add([other], 1)
    node.process.send_signal(signal.SIGHUP)
    await_that("the reload", lambda: "certificates reloaded" in node.log.read_text())
    pid = node.process.pid
    node.stop()
    await_that(
        "the trace", lambda: re.search(rf"^{pid} +\+\+\+ exited", trace.read_text(), re.MULTILINE)
    )

    calls = trace.read_text()
    made = set(re.findall(r"^\d+ +(\w+)\(", calls, re.MULTILINE))
    assert {"execve", "chown", "fdatasync", "accept4"} <= made
    # The server skips mlockall where RLIMIT_MEMLOCK is finite.
    assert (made | {"mlockall"}) - allowed_system_calls() == set()
    assert setting("LimitMEMLOCK") == ["infinity"]
    assert ("O_DIRECT|" if wal_io == "direct" else "MAP_SHARED") in calls
    families = set(re.findall(r"socket(?:pair)?\((AF_\w+)", calls))
    assert "AF_NETLINK" in families
    assert families <= set(setting("RestrictAddressFamilies")[0].split())
    assert not re.search(r"PROT_WRITE\|PROT_EXEC|mprotect\(.*PROT_EXEC", calls)
