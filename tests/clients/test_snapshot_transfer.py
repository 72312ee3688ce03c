"""`holdfast operator raft snapshot save` and `restore`: the client's side."""

import http.server
import socket
import subprocess
import threading

import pytest

from servers import program_of

pytestmark = pytest.mark.beyond_openbao("a command of holdfast")


def holdfast(node, token, *arguments, code=0, **environment):
    """Runs a transfer command; returns what it printed."""
    environment = {"VAULT_ADDR": node.address, "BAO_TOKEN": token or "", "HOME": "", **environment}
    done = subprocess.run(
        [program_of("holdfast"), "operator", "raft", "snapshot", *map(str, arguments)],
        env=environment,
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def value(cluster):
    node = cluster.await_active()
    return node.request("GET", "kv/transfer", cluster.root_token).json()["data"]["v"]


def test_save_and_restore_through_every_node(cluster, tmp_path):
    token, archive = cluster.root_token, tmp_path / "s.snap"
    for node in cluster.nodes:
        node.request("PUT", "kv/transfer", token, json={"v": node.name}).raise_for_status()
        told = holdfast(node, token, "save", archive)
        assert "receiving" in told and "saved" in told
        assert archive.stat().st_mode & 0o777 == 0o600
        node.request("PUT", "kv/transfer", token, json={"v": "later"}).raise_for_status()
        told = holdfast(node, token, "restore", "-dry-run", archive)
        assert '"seals": false' in told
        assert value(cluster) == "later"
        told = holdfast(node, token, "restore", archive)
        assert "sending" in told and "restored" in told
        assert value(cluster) == node.name
    assert [path.name for path in tmp_path.iterdir()] == ["s.snap"]


def test_over_tls_with_a_named_authority(fresh_cluster, tls, tmp_path):
    cluster = fresh_cluster(size=1, tls=tls)
    node, token = cluster.nodes[0], cluster.root_token
    holdfast(node, token, "save", tmp_path / "s.snap", BAO_CACERT=str(tls.certificate))
    flags = ["-address", node.address, "-ca-cert", tls.certificate]
    holdfast(node, token, "restore", *flags, tmp_path / "s.snap", VAULT_ADDR="http://127.0.0.1:1")
    refusal = holdfast(node, token, "save", tmp_path / "t.snap", code=1)
    assert "certificate" in refusal
    assert not (tmp_path / "t.snap").exists()


def test_refusals_are_told_and_leave_no_file(cluster, tmp_path):
    node = cluster.await_active()
    assert "no token" in holdfast(node, None, "save", tmp_path / "s.snap", code=1)
    assert "permission denied" in holdfast(node, "s.wrong", "save", tmp_path / "s.snap", code=1)
    garbage = tmp_path / "garbage"
    garbage.write_bytes(b"no archive" * 100_000)
    refusal = holdfast(node, cluster.root_token, "restore", garbage, code=1)
    assert "failed to decompress snapshot" in refusal
    assert [path.name for path in tmp_path.iterdir()] == ["garbage"]


@pytest.mark.parametrize("is_whole", [True, False])
def test_restore_is_followed_when_its_connection_is_lost(cluster, tmp_path, is_whole):
    node, token, archive = cluster.await_active(), cluster.root_token, tmp_path / "s.snap"

    class Cutter(http.server.BaseHTTPRequestHandler):
        """Between client and node; hangs up on who has sent an archive."""

        def do_GET(self):
            answer = node.request("GET", self.path.removeprefix("/v1/"), token)
            self.send_response(answer.status_code)
            self.send_header("Content-Length", str(len(answer.content)))
            self.end_headers()
            self.wfile.write(answer.content)

        def do_POST(self):
            sent = self.rfile.read(int(self.headers["Content-Length"]))
            self.close_connection = True
            self.connection.shutdown(socket.SHUT_RDWR)
            node.request("POST", self.path.removeprefix("/v1/"), token, data=sent)

        def log_message(self, *_):
            pass

    node.request("PUT", "kv/transfer", token, json={"v": "before"}).raise_for_status()
    holdfast(node, token, "save", archive)
    node.request("PUT", "kv/transfer", token, json={"v": "later"}).raise_for_status()
    if not is_whole:
        archive.write_bytes(archive.read_bytes()[:-100])
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Cutter) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        code = 0 if is_whole else 1
        told = holdfast(node, token, "restore", archive, code=code, VAULT_ADDR=address)
        server.shutdown()
    assert ("restored" if is_whole else "the restore failed") in told
    assert value(cluster) == ("before" if is_whole else "later")


@pytest.mark.parametrize("length, complaint", [(100_000, "interrupted"), (50_000, "checksum")])
def test_save_keeps_no_archive_that_is_not_what_was_told(cluster, tmp_path, length, complaint):
    class Liar(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Length", str(length))
            self.send_header("Repr-Digest", "sha-256=:AAAA:")
            self.end_headers()
            self.wfile.write(bytes(50_000))

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Liar) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        node = cluster.nodes[0]
        (tmp_path / "s.snap").write_text("the one before")
        told = holdfast(node, "t", "save", tmp_path / "s.snap", code=1, VAULT_ADDR=address)
        server.shutdown()
    assert complaint in told
    assert (tmp_path / "s.snap").read_text() == "the one before"
    assert len(list(tmp_path.iterdir())) == 1
