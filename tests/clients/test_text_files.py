"""Files as Windows tools save them, and arguments that the CLI must take literally."""

import codecs
import pathlib
import subprocess

import pytest
from certificates import Certificate
from conftest import running
from cryptography.hazmat.primitives import serialization
from servers import Cluster, program_of
from test_cli import Holdfast

pytestmark = pytest.mark.beyond_openbao("a command of holdfast")
ENCODINGS = ["utf-8-sig", "utf-16", "utf-16-be"]
RULE = 'path "kv/a" { capabilities = ["read"] }'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("text"), 1)) as cluster:
        cluster.form(1, 1).mount_kv()
        yield cluster


@pytest.fixture
def cli(cluster):
    return Holdfast(cluster.nodes[0], cluster.root_token)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_token_and_data_files(cluster, tmp_path, encoding):
    cli, data = Holdfast(cluster.nodes[0]), tmp_path / "data.json"
    token = pathlib.Path(cli.environment["HOME"], ".vault-token")
    token.write_bytes(f"{cluster.root_token}\r\n".encode(encoding))
    data.write_bytes('{"a": "é"}\r\n'.encode(encoding))
    cli.run("kv", "put", f"kv/{encoding}", f"@{data}")
    assert cluster.nodes[0].read(f"kv/{encoding}", cluster.root_token) == {"a": "é"}


def test_value_in_utf8_is_stored_exactly(cli, cluster, tmp_path):
    (tmp_path / "value").write_bytes(codecs.BOM_UTF8 + b"a\r\n")
    cli.run("kv", "put", "kv/value", f"a=@{tmp_path / 'value'}")
    assert cluster.nodes[0].read("kv/value", cluster.root_token) == {"a": "\ufeffa\r\n"}


@pytest.mark.parametrize("encoding, end", [("cp1252", "\r\n"), ("utf-8", "\r"), ("utf-16", "\r\n")])
def test_policy_file_keeps_its_rules(cli, tmp_path, encoding, end):
    (tmp_path / "p.hcl").write_bytes(f"# café{end}{RULE}{end}".encode(encoding))
    cli.run("policy", "write", "p", tmp_path / "p.hcl")
    token = cli.run("token", "create", "-policy=p", "-field=token").strip()
    assert cli.run("token", "capabilities", token, "kv/a").strip() == "read"


def test_policy_with_a_foreign_byte_in_a_path_is_refused(cli, tmp_path):
    (tmp_path / "p.hcl").write_bytes(RULE.replace("kv/a", "kv/café").encode("cp1252"))
    assert "line 1" in cli.error("policy", "write", "p", tmp_path / "p.hcl")


@pytest.mark.parametrize("encoding", ENCODINGS[:2])
def test_configuration_certificate_and_key(fresh_cluster, tmp_path, encoding):
    tls = Certificate(tmp_path / "plain")
    (node,) = fresh_cluster(1, formed=False, tls=tls).nodes
    for file in (tls.certificate, tls.key):
        file.with_stem("saved").write_bytes(file.read_text().encode(encoding))
    node.config.write_bytes(node.config.read_text().replace("/plain.", "/saved.").encode(encoding))
    shown = Holdfast(node.start()).run("status", f"-ca-cert={tmp_path}/saved.crt", code=2)
    assert "Sealed" in shown


@pytest.mark.parametrize("form", ["PKCS8", "TraditionalOpenSSL"])
def test_encrypted_key_is_named_as_such(fresh_cluster, tmp_path, form):
    tls, encryption = Certificate(tmp_path / "tls"), serialization.BestAvailableEncryption(b"pass")
    tls.key.write_bytes(tls.key_pem(encryption, getattr(serialization.PrivateFormat, form)))
    (node,) = fresh_cluster(1, formed=False, tls=tls).nodes
    command = [program_of("holdfast"), "server", f"-config={node.config}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1 and "the private key is encrypted" in done.stderr


@pytest.mark.parametrize("flag", ["-ca-cert=/absent", "-address=no address", "-header=a"])
def test_status_never_reports_its_own_error_as_sealed(cli, flag):
    cli.error("status", flag, code=1)


def test_names_keep_their_spaces(cli):
    for name in ("x", "x "):
        cli.run("kv", "put", f"kv/{name}", f"name=<{name}>")
    for name in ("x", "x "):
        assert cli.run("kv", "get", "-field=name", f"kv/{name}").strip() == f"<{name}>"
    cli.run("kv", "delete", "kv/x ")
    assert cli.run("read", "-field=name", "kv/x").strip() == "<x>"
