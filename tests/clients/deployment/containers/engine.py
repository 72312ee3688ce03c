"""A private Podman that runs containers with runc, and the images under test."""

import contextlib
import ctypes
import json
import os
import pathlib
import shutil
import subprocess
import tempfile

from packages import run
from servers import start_process
from waiting import await_that

CLONE_NEWNET = 0x40000000
SETTINGS = """
[containers]
# Podman's defaults can exceed the host's hard limits.
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096", "memlock=65536:65536"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
[network]
network_backend = "netavark"
"""


def debian(name):
    return pathlib.Path(os.environ["DEBIAN_ROOTS"]) / f"{name}.tar"


@contextlib.contextmanager
def private_network():
    """Moves this thread and its future children to a network namespace with only loopback."""
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as original:
        assert libc.unshare(CLONE_NEWNET) == 0, "creating a network namespace needs root"
        try:
            run("ip", "link", "set", "lo", "up")
            # A bridge's MAC address changes with its ports. Containers that keep the old one
            # cannot reach Podman's DNS server.
            pathlib.Path("/proc/sys/net/ipv4/conf/all/arp_notify").write_text("1")
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


class Engine:
    def __init__(self, directory):
        self.directory, self.enter = directory, []
        self.socket = f"unix://{directory}/api"
        (directory / "containers.conf").write_text(SETTINGS)
        self.command = ["env", f"CONTAINERS_CONF={directory}/containers.conf", "podman"]
        for option in ("root", "runroot", "tmpdir", "network-config-dir"):
            self.command.append(f"--{option}={directory}/{option}")
        self.podman("import", debian("base"), "docker.io/library/debian:bookworm-slim")

    def podman(self, *arguments):
        return run(*self.enter, *self.command, *arguments).strip()

    def attempt(self, *arguments):
        """Returns the exit code and both output streams."""
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "timeout": 120}
        done = subprocess.run([*self.enter, *self.command, *arguments], check=False, **options)
        return done.returncode, done.stdout.decode()

    def build(self, tag, tree, program):
        """Builds a source tree's Containerfile, with `program` as the result of its first stage."""
        with tempfile.TemporaryDirectory() as stage:
            output = pathlib.Path(stage) / "build/target/release"
            output.mkdir(parents=True)
            run("strip", "-o", output / "holdfast", program)
            (output / "THIRD-PARTY-NOTICES").write_text(run(tree / "src/packaging/notices.sh"))
            options = ["--pull-never", "--isolation=chroot", "--network=host", "--layers=false"]
            options += [f"--file={tree}/src/packaging/kubernetes/Containerfile", f"--tag={tag}"]
            self.podman("build", *options, f"--build-context=build={stage}", tree)

    @contextlib.contextmanager
    def running(self):
        """Serves the Docker API, in namespaces that end every container when they end."""
        command = ["unshare", "--mount", "--pid", "--mount-proc", "--kill-child", "bash", "-ec"]
        # The shell stays as process 1 to reap orphans.
        command += ['mount -t tmpfs none /run; "$@" & wait', "-", *self.command]
        with private_network(), (self.directory / "log").open("wb") as log:
            service = start_process([*command, "system", "service", "--time=0", self.socket], log)
            try:
                await_that("Podman's socket", (self.directory / "api").exists)
                own = f"/proc/{service.pid}/ns"
                self.enter = ["nsenter", f"--mount={own}/mnt", f"--pid={own}/pid_for_children"]
                yield self
                for name in self.podman("ps", "--all", "--format={{.Names}}").split():
                    print(f"--- log of {name}\n{Container(self, name).log()[-6000:]}")
                # Removing a container that keeps restarting can fail.
                self.attempt("stop", "--all", "--time=0")
                self.podman("rm", "--all", "--force", "--time=0")
                self.podman("volume", "prune", "--force")
                self.podman("network", "prune", "--force")
            finally:
                self.enter = []
                service.kill()
                service.wait()
                (self.directory / "api").unlink(missing_ok=True)

    def start(self, *arguments):
        """As `docker run`, with port 8200 published."""
        options = ["--detach", "--pull=never", "--publish=127.0.0.1:8200:8200"]
        return Container(self, self.podman("run", *options, *arguments))

    def remove(self):
        # Podman can leave its storage mounted on itself.
        subprocess.run(["umount", "--quiet", self.directory / "root/overlay"], check=False)
        shutil.rmtree(self.directory)


class Container:
    def __init__(self, engine, name):
        self.engine, self.name = engine, name

    def sh(self, script):
        return self.engine.podman("exec", self.name, "/bin/sh", "-ec", script)

    def log(self):
        return self.engine.attempt("logs", self.name)[1]

    def state(self):
        return json.loads(self.engine.podman("inspect", self.name))[0]["State"]

    def await_log(self, text):
        await_that(repr(text), lambda: text in self.log() or not self.state()["Running"])
        assert text in self.log(), f"the container exited without logging {text!r}"

    def is_healthy(self):
        """Runs the health check, which Podman schedules only under systemd."""
        return self.engine.attempt("healthcheck", "run", self.name)[0] == 0

    def stop(self):
        self.engine.podman("stop", self.name)
        assert self.state()["ExitCode"] == 0
