"""OpenTofu, Ansible and sops against a standby. `make provisioning` installs them and runs this."""

import contextlib
import os
import pathlib
import shutil
import subprocess

import pytest
from databases import Postgres
from servers import REPOSITORY, Cluster, Tls
from sessions import Session

HERE = pathlib.Path(__file__).parent
TOOLS = pathlib.Path(os.environ.get("PROVISIONING_TOOLS", REPOSITORY / "target" / "tools"))


@pytest.fixture
def root(cluster: Cluster) -> Session:
    return Session(cluster.standbys()[0], cluster.root_token)


def run(root: Session, directory: pathlib.Path, *command: object) -> str:
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(directory),
        "LC_ALL": "C.UTF-8",
        "VAULT_ADDR": root.node.address,
        "VAULT_TOKEN": root.token,
    }
    done = subprocess.run(
        command,
        cwd=directory,
        env=environment,
        input="",
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_opentofu_applies_plans_nothing_and_destroys(root: Session, tmp_path: pathlib.Path) -> None:
    def tofu(verb: str, *arguments: str) -> str:
        return run(root, tmp_path, TOOLS / "tofu/bin/tofu", verb, "-no-color", *arguments)

    def inventory() -> list[dict]:
        return [root.get(path) for path in ("sys/mounts", "sys/auth", "sys/policy")]

    before = inventory()
    shutil.copy(HERE / "main.tf", tmp_path)
    run(
        root, tmp_path, "openssl", "pkey", "-in", Tls(tmp_path).key, "-pubout", "-out", "public.pem"
    )
    tofu("init", f"-plugin-dir={TOOLS / 'tofu/plugins'}")
    for revision in ("1", "2"):
        tofu("apply", "-auto-approve", f"-var=revision={revision}")
        tofu("plan", "-detailed-exitcode", f"-var=revision={revision}")
        application = Session(root.node, tofu("output", "-raw", "token"))
        assert application.get("apps/data/db")["data"] == {"password": revision}
    tofu("destroy", "-auto-approve", "-var=revision=2")
    assert inventory() == before
    assert root.status("LIST", "identity/group/id") == 404


def test_ansible_runs_its_modules_and_lookups(root: Session, tmp_path: pathlib.Path) -> None:
    root.mount_versioned("secret")
    run(root, tmp_path, TOOLS / "ansible/bin/ansible-playbook", HERE / "playbook.yml")
    versions = root.get("secret/metadata/app/db")["versions"]
    assert [bool(version["deletion_time"]) for version in versions.values()] == [True, False]


def test_opentofu_manages_transit_pki_databases_and_certificates(
    root: Session, tmp_path: pathlib.Path
) -> None:
    shutil.copy(HERE / "engines.tf", tmp_path)
    with contextlib.closing(Postgres()) as database:
        database.start().query("CREATE ROLE app LOGIN")

        def tofu(verb: str, *arguments: str) -> str:
            return run(root, tmp_path, TOOLS / "tofu/bin/tofu", verb, "-no-color", *arguments)

        tofu("init", f"-plugin-dir={TOOLS / 'tofu/plugins'}")
        for revision in ("1", "2"):
            variables = (
                f"-var=revision={revision}",
                f"-var=port={database.port}",
                f"-var=password={database.password}",
            )
            tofu("apply", "-auto-approve", *variables)
            tofu("plan", "-detailed-exitcode", *variables)
        assert tofu("output", "-raw", "plaintext") == "hello"
        made = root.get("db/creds/reader")
        assert database.admits(made["username"], made["password"])
        # OpenTofu deletes the connection before the mount, and revocation needs the connection.
        root.put("sys/leases/revoke-prefix/db/creds", sync=True)
        assert made["username"] not in database.users()
        tofu("destroy", "-auto-approve", *variables)
        assert "db/" not in root.get("sys/mounts")


def test_sops_encrypts_with_a_transit_key(root: Session, tmp_path: pathlib.Path) -> None:
    root.put("sys/mounts/sops", type="transit")
    root.put("sops/keys/main")
    file, sops = tmp_path / "app.yaml", TOOLS / "sops/bin/sops"
    file.write_text("password: hunter2\n")
    run(
        root,
        tmp_path,
        sops,
        "encrypt",
        "-i",
        "--hc-vault-transit",
        f"{root.node.address}/v1/sops/keys/main",
        file,
    )
    assert "hunter2" not in file.read_text()
    root.put("sops/keys/main/rotate")
    run(root, tmp_path, sops, "rotate", "-i", file)
    root.put("sops/keys/main/config", min_decryption_version=2)
    assert run(root, tmp_path, sops, "decrypt", file) == "password: hunter2\n"
