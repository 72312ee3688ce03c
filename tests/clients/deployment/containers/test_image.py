"""The image, used as the released one and those of Vault and OpenBao are.
`make container-test` runs this file."""

import json
import re
import shutil

import hvac
import pytest
import requests
from packages import PACKAGING, run
from servers import REPOSITORY
from waiting import await_that
from workload import assert_serves, locked_kib, write_20_mib

URL = "http://127.0.0.1:8200"
TOKEN = "--env=VAULT_DEV_ROOT_TOKEN_ID=chosen"
NO_NEW_PRIVILEGES = "--security-opt=no-new-privileges"


def configuration(kind="raft", path="/openbao/data"):
    listener = {"tcp": {"address": "0.0.0.0:8200", "tls_disable": True}}
    addresses = {"api_addr": URL, "cluster_addr": "https://127.0.0.1:8201"}
    return json.dumps({"storage": {kind: {"path": path}}, "listener": [listener]} | addresses)


def mounted(directory, target, text):
    """The option that mounts a read-only configuration directory."""
    directory.mkdir(exist_ok=True)
    directory.chmod(0o755)
    (directory / "server.json").write_text(text)
    return f"--volume={directory}:{target}:ro"


def initialized(container):
    """Returns a root client. A development server would refuse the initialization."""
    container.await_log("storage is open")
    client = hvac.Client(URL)
    keys = client.sys.initialize(1, 1)
    client.sys.submit_unseal_key(keys["keys"][0])
    client.token = keys["root_token"]
    return client


def secret_version():
    """As Testcontainers does, uses the token as soon as the server is healthy."""
    await_that("health", lambda: requests.get(f"{URL}/v1/sys/health", timeout=2).status_code == 200)
    mount = hvac.Client(URL, "chosen").sys.list_mounted_secrets_engines()["secret/"]
    return (mount["options"] or {}).get("version", "1")


def test_first_stage_copies_the_whole_workspace(tmp_path):
    """The other tests replace this stage with a binary."""
    stage = (PACKAGING / "kubernetes/Containerfile").read_text().split("\nFROM ")[1]
    for *sources, target in map(str.split, re.findall(r"^COPY (.*)", stage, re.MULTILINE)):
        for source in map(REPOSITORY.joinpath, sources):
            (shutil.copytree if source.is_dir() else shutil.copy)(source, tmp_path / target)
    assert "==== tokio v" in run(tmp_path / "src/packaging/notices.sh")


@pytest.mark.parametrize(
    "arguments",
    [
        f"{TOKEN} holdfast server -dev",
        f"{TOKEN} holdfast vault server -dev -dev-no-store-token",
        f"{TOKEN} --entrypoint=vault holdfast server -dev",
        f"{TOKEN} --cap-add=IPC_LOCK holdfast",
        f"{TOKEN} --env=BAO_LOCAL_CONFIG={{}} holdfast",
        "--env=BAO_DEV_ROOT_TOKEN_ID=chosen --read-only --read-only-tmpfs=false -u 4242 holdfast",
        "holdfast server -dev -dev-root-token-id=chosen -dev-listen-address=0.0.0.0:8200",
    ],
)
def test_development_server_has_kv_version_2_on_the_published_port(engine, arguments):
    container = engine.start(*arguments.split())
    assert secret_version() == "2"
    container.stop()


def test_development_defaults_can_be_overridden(engine):
    engine.start(TOKEN, "holdfast", "server", "-dev", "-dev-kv-v1")
    assert secret_version() == "1"


def test_clients_and_health_checks_run_in_the_container(engine):
    address = "--env=VAULT_DEV_LISTEN_ADDRESS=0.0.0.0:1234", "--env=VAULT_ADDR=http://0.0.0.0:1234"
    container = engine.start(TOKEN, *address, "holdfast", "server", "-dev")
    container.await_log("Root Token")
    container.sh("bao login chosen; vault status; /bin/vault kv put secret/a b=c")
    assert container.sh("holdfast kv get -field=b secret/a") == "c"
    container.sh("wget --no-verbose --tries=1 --spider http://127.0.0.1:1234/v1/sys/health")
    assert container.sh("id -u; id -g; stat -c %a ~/.*-token").split() == ["100", "1000", "600"]
    assert re.search(r"core file size +0 +0", container.sh("cat /proc/1/limits"))
    assert "BEGIN CERTIFICATE" in container.sh("head -n 1 /etc/ssl/certs/ca-certificates.crt")
    assert container.sh("find /usr -type f -perm /6000") == ""


def test_arguments_name_a_subcommand_or_a_program(engine):
    for arguments, code, text in (
        ("version", 0, "Holdfast v"),
        ("-help", 0, "secrets store"),
        ("login -help", 0, "store the token"),
        ("bao version", 0, "Holdfast v"),
        ("bash -c id", 0, "uid=100"),
        ("echo server", 0, "server\n"),
        ("sever", 2, "unrecognized subcommand"),
        # A forgotten volume must not result in a server that keeps its data in memory.
        ("", 1, "no configuration file"),
    ):
        seen, output = engine.attempt("run", "--rm", "holdfast", *arguments.split())
        assert seen == code and text in output, (arguments, seen, output)


@pytest.mark.parametrize(
    ("prefix", "arguments"),
    [
        ("BAO", "holdfast"),
        ("VAULT", f"{TOKEN} holdfast server"),
        ("VAULT", "holdfast vault server -config /vault/config/"),
        ("VAULT", "holdfast server -config=/vault/config/local.json"),
        ("BAO", "holdfast server -config=/vault/config"),
        ("HOLDFAST", "--read-only --read-only-tmpfs=false holdfast server"),
    ],
)
def test_local_config_applies_once_and_survives_a_restart(engine, prefix, arguments):
    variable = f"--env={prefix}_LOCAL_CONFIG={configuration('file', '/vault/file')}"
    container = engine.start(variable, "--volume=data:/vault/file", *arguments.split())
    client = initialized(container)
    container.stop()
    engine.podman("start", container.name)
    await_that("the stored data", client.sys.is_initialized)


def test_local_config_overrides_the_directory_of_vault(engine, tmp_path):
    volume = mounted(tmp_path, "/vault/config", configuration(path="/vault/file"))
    container = engine.start(volume, '--env=VAULT_LOCAL_CONFIG=cluster_name = "a b"', "holdfast")
    assert initialized(container).seal_status["cluster_name"] == "a b"


@pytest.mark.parametrize("image", ["released", "holdfast"])
@pytest.mark.parametrize(
    ("option", "command"),
    [
        (TOKEN, ""),
        ("--env=BAO_CONFIG_PATH=/absent", ""),
        ("--user=0", "server -config=/openbao/config/server.json"),
        ("--env=BAO_CONFIG_PATH=/openbao/config", "bao server"),
    ],
)
def test_released_command_lines_read_the_same_files(engine, tmp_path, image, option, command):
    used = mounted(tmp_path / "used", "/openbao/config", configuration())
    unused = mounted(tmp_path / "unused", "/vault/config", "invalid {")
    container = engine.start(used, unused, option, image, *command.split())
    assert initialized(container).seal_status["storage_type"] == "raft"


# Podman makes added capabilities ambient. This leaves them only in the bounding set.
BOUNDING_ONLY = (
    "--entrypoint=setpriv holdfast --inh-caps=-all --ambient-caps=-all docker-entrypoint.sh"
)


@pytest.mark.parametrize(
    ("arguments", "is_locked"),
    [
        (f"--cap-add=IPC_LOCK {BOUNDING_ONLY}", True),
        (f"--cap-add=IPC_LOCK {NO_NEW_PRIVILEGES} holdfast", True),
        (f"--cap-add=IPC_LOCK {NO_NEW_PRIVILEGES} {BOUNDING_ONLY}", False),
        (f"{NO_NEW_PRIVILEGES} holdfast", False),
        ("holdfast", False),
    ],
)
def test_memory_is_locked_with_the_capability(engine, tmp_path, arguments, is_locked):
    options = [mounted(tmp_path, "/openbao/config", configuration()), "--env=TMPDIR=/var/tmp"]
    command = [*arguments.split(), "bao", "server", "-config=/openbao/config"]
    container = engine.start(*options, "--cap-drop=ALL", *command)
    client = initialized(container)
    assert_serves(client, write_20_mib(client))
    assert ("memory is locked" if is_locked else "memory is not locked") in container.log()
    assert (locked_kib(container.sh("cat /proc/1/status")) > 20 << 10) == is_locked
    assert "TMPDIR=/var/tmp" in container.sh("cat /proc/1/environ")
    # The chart's preStop hook.
    assert container.sh("pidof bao") == "1"
    container.stop()
