"""`server -dev` with a configuration, TLS and log settings."""

import contextlib
import json
import subprocess

import requests
from servers import free_port, program_of, start_process
from waiting import await_that

# The server also binds the next port, which another test may use on 127.0.0.1.
HOST = "127.0.0.23"
ROOT = {"X-Vault-Token": "root"}
MOUNT = """initialize "a" { request "b" {
    operation = "update"
    path = "sys/mounts/more"
    data = { type = "TYPE" }
} }"""


def command(port, *flags):
    return [program_of("holdfast"), "server", f"-dev-listen-address={HOST}:{port}", *flags]


@contextlib.contextmanager
def running(tmp_path, port, *flags):
    log, environment = tmp_path / "server.log", {"VAULT_DEV_ROOT_TOKEN_ID": "root"}
    with (
        log.open("wb") as output,
        start_process(command(port, *flags), output, environment) as server,
    ):
        try:
            await_that("the banner", lambda: "Root Token" in log.read_text() or server.poll())
            assert server.poll() is None, log.read_text()
            yield log.read_text()
        finally:
            server.terminate()


def test_configuration_applies(tmp_path):
    port, other, file = free_port(), free_port(), tmp_path / "dev.hcl"
    file.write_text(
        f"""default_lease_ttl = "7m"
        listener "tcp" {{ address = "{HOST}:{port}", tls_disable = true }}
        listener "tcp" {{ address = "127.0.0.1:{other}", tls_disable = true }}
        {MOUNT.replace("TYPE", "kv")}"""
    )
    with running(tmp_path, port, "-dev", f"-config={file}", "-log-format=json") as log:
        tuning = requests.get(f"http://127.0.0.1:{other}/v1/sys/mounts/more/tune", headers=ROOT)
        assert tuning.json()["default_lease_ttl"] == 420
    lines = [json.loads(it) for it in log.splitlines() if it.startswith("{")]
    assert "uses that port" in str(lines) and "-dev-kv-v2 for version 2" in log


def test_configuration_of_a_real_node_touches_none_of_its_files(tmp_path):
    (real := tmp_path / "real").mkdir()
    (file := tmp_path / "real.hcl").write_text(
        f"""storage "raft" {{ path = "{real}" }}
        pid_file = "{real}/pid"
        log_file = "{real}/log"
        listener "unix" {{ address = "{real}/socket" }}
        audit "file" "a" {{ options {{ file_path = "{real}/audit" }} }}
        {MOUNT}"""
    )
    with running(tmp_path, free_port(), "-dev", f"-config={file}") as log:
        assert not list(real.iterdir()) and log.count("has no effect") == 6


def test_failed_request_ends_the_server(tmp_path):
    (file := tmp_path / "dev.hcl").write_text(MOUNT)
    flags = command(free_port(), "-dev", f"-config={file}")
    ended = subprocess.run(flags, check=False, capture_output=True, text=True, timeout=30)
    assert ended.returncode == 1 and 'request "a.b" got status 400' in ended.stderr


def test_tls_has_a_certificate_for_one_run_and_replaces_no_other(tmp_path):
    port, flags = free_port(), ["-dev-tls", f"-dev-tls-cert-dir={tmp_path}"]
    authority, key = tmp_path / "vault-ca.pem", tmp_path / "vault-key.pem"
    with running(tmp_path, port, *flags) as log:
        assert f"BAO_CACERT='{authority}'" in log and key.stat().st_mode & 0o77 == 0
        url = f"https://{HOST}:{port}"
        assert requests.get(f"{url}/v1/sys/mounts", headers=ROOT, verify=authority).ok
        status = [program_of("openbao"), "status", f"-address={url}", f"-ca-cert={authority}"]
        subprocess.run(status, check=True, capture_output=True)
    assert not list(tmp_path.glob("*.pem"))
    key.write_text("mine")
    ended = subprocess.run(command(port, *flags), check=False, capture_output=True, text=True)
    assert "exists" in ended.stderr and key.read_text() == "mine"
