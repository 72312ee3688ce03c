"""Large archives arrive in parts, through connections that do not last."""

import os
import socket
import threading

import pytest

from test_snapshot_transfer import holdfast, value

pytestmark = pytest.mark.beyond_openbao("it takes archives in one piece")

UPLOAD = "sys/storage/raft/snapshot-upload"
ID = "00112233445566778899aabbccddeeff"


class Cutter:
    """Between client and node: passes bytes on, and cuts every connection that
    has sent `lasts` of them."""

    def __init__(self, node, lasts):
        self.node, self.lasts = node, lasts
        self.cuts = 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                return
            threading.Thread(target=self.relay, args=(client,), daemon=True).start()

    def relay(self, client):
        with client, socket.create_connection(("127.0.0.1", self.node.port)) as server:
            threading.Thread(target=self.copy, args=(server, client), daemon=True).start()
            left = self.lasts
            while left > 0:
                data = client.recv(min(left, 65536))
                if not data:
                    return
                server.sendall(data)
                left -= len(data)
            self.cuts += 1

    @staticmethod
    def copy(source, target):
        try:
            while data := source.recv(65536):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)
        except OSError:
            pass


def test_restore_goes_on_where_its_connections_were_cut(cluster, tmp_path):
    token, archive = cluster.root_token, tmp_path / "s.snap"
    active = cluster.await_active()
    for number in range(25):
        secret = {"v": os.urandom(400_000).hex()}
        active.request("PUT", f"kv/bulk/{number}", token, json=secret).raise_for_status()
    active.request("PUT", "kv/transfer", token, json={"v": "before"}).raise_for_status()
    holdfast(active, token, "save", archive)
    length = archive.stat().st_size
    assert length > 16 << 20
    for node in (active, cluster.standbys()[0]):
        active.request("PUT", "kv/transfer", token, json={"v": "later"}).raise_for_status()
        cutter = Cutter(node, lasts=7_000_000)
        told = holdfast(node, token, "restore", archive, VAULT_ADDR=cutter.address)
        cutter.listener.close()
        assert "resuming from" in told and "restored" in told
        assert value(cluster) == "before"
        # No connection lasts for half of the archive, so starting again would never finish.
        assert cutter.cuts >= 2


def test_parts_are_taken_at_their_place_only(cluster):
    token = cluster.root_token
    for node in cluster.nodes:

        def upload(method, path, status, node=node, **options):
            answer = node.request(method, f"{UPLOAD}/{path}", token, **options)
            assert answer.status_code == status, answer.text
            return answer.json()["data"]["bytes_received"] if status == 200 else answer.json()["errors"][0]

        name = os.urandom(16).hex()
        assert upload("GET", name, 200) == 0
        assert upload("POST", f"{name}?offset=0", 200, data=b"no arch") == 7
        assert upload("PUT", f"{name}?offset=7", 200, data=b"ive") == 10
        assert "10 bytes were received" in upload("POST", f"{name}?offset=7", 409, data=b"ive")
        assert "offset must be" in upload("POST", name, 400, data=b"x")
        assert "32 hexadecimal digits" in upload("GET", "a", 400)
        for errors in ("failed to decompress snapshot", "there is no such upload"):
            refused = node.request("POST", f"sys/storage/raft/snapshot?upload={name}", token)
            assert refused.status_code in (400, 500)
            assert errors in refused.json()["errors"][0]
        assert node.request("POST", f"{UPLOAD}/{ID}?offset=0", "s.wrong", data=b"x").status_code == 403
