"""`operator diagnose` finds each planted problem and says what to change."""

import json
import socket
import subprocess

import pytest
from servers import Node, Tls, free_port, program_of

pytestmark = pytest.mark.beyond_openbao("a command of holdfast")


@pytest.fixture
def node(tmp_path):
    """A node that is never started, with a certificate that is valid for two days."""
    return Node("node", tmp_path, tls=Tls(tmp_path / "tls"))


def diagnose(node, check):
    """The exit code and the findings of one check."""
    checks = {"configuration", "certificates", "ports", "seal", "permissions", "memory", "disk"}
    command = [program_of("holdfast"), "operator", "diagnose", f"-config={node.config}"]
    command += ["-format=json", f"-skip={','.join(checks - {check})}"]
    done = subprocess.run(command, env={}, capture_output=True, text=True, timeout=90, check=False)
    findings = json.loads(done.stdout)["checks"]
    assert all(bool(found["advice"]) == (found["status"] != "ok") for found in findings)
    return done.returncode, "\n".join(f"{it['message']}: {it['advice']}" for it in findings)


def expect(node, check, code, *texts):
    found_code, report = diagnose(node, check)
    assert found_code == code and all(text in report for text in texts), report


def edit(node, old, new):
    node.config.write_text(node.config.read_text().replace(old, new))


def test_configuration(node):
    expect(node, "configuration", 0, "storage is raft")
    edit(node, "disable_mlock", "disable_mlok")
    expect(node, "configuration", 2, "disable_mlok", "disable_mlock")
    edit(node, 'listener "tcp" {', 'listener "tcp" {{')
    expect(node, "configuration", 1, "config.hcl:")


def test_certificates(node, tmp_path):
    expect(node, "certificates", 2, "expires in", "a certificate covers")

    def reissue(days):
        files = [
            "-in",
            node.tls.certificate,
            "-out",
            node.tls.certificate,
            "-signkey",
            node.tls.key,
        ]
        subprocess.run(["openssl", "x509", *files, "-days", days], check=True, capture_output=True)

    reissue("90")
    expect(node, "certificates", 0, "valid for")
    edit(node, node.address, "https://other.example:8200")
    expect(node, "certificates", 2, "add other.example")
    node.tls.key.write_text(Tls(tmp_path / "other").key.read_text())
    expect(node, "certificates", 1, "tls_key_file")


def test_ports(node):
    expect(node, "ports", 0, node.cluster_address)
    with socket.create_server(("127.0.0.1", node.cluster_port)):
        expect(node, "ports", 1, f"cannot listen on {node.cluster_address}", "cluster_address")


def test_seal(node):
    shamir = node.config.read_text()
    expect(node, "seal", 0, "shamir")
    stanza = f'current_key_id = "one", current_key = "{"ab" * 32}"'
    node.config.write_text(f'{shamir}seal "static" {{ {stanza} }}')
    expect(node, "seal", 0, "static seal encrypts")
    stanza = f'address = "http://127.0.0.1:{free_port()}", token = "hunter2"'
    node.config.write_text(
        f'{shamir}seal "transit" {{ {stanza}, mount_path = "t", key_name = "k" }}'
    )
    code, report = diagnose(node, "seal")
    assert code == 1 and "transit seal failed" in report and "hunter2" not in report


def test_permissions(node):
    expect(node, "permissions", 0, "is writable")
    node.tls.key.chmod(0o644)
    expect(node, "permissions", 2, f"chmod o-rw {node.tls.key}")
    node.data.rmdir()
    node.data.touch()
    expect(node, "permissions", 1, "is not a directory")


def test_disk_is_measured_and_left_unchanged(node):
    code, report = diagnose(node, "disk")
    assert code in (0, 2) and "fsync takes" in report and "free" in report
    assert list(node.data.iterdir()) == []
