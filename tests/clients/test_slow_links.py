"""A member whose link is slow, but works."""

import contextlib
import socket
import threading
import time

import pytest
from released import call
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("its timing differs")


@contextlib.contextmanager
def behind_slow_link(node, bytes_per_second):
    """Has a node that is not running advertise a proxy, which limits what it receives."""

    def pump(source, target, rate):
        with contextlib.suppress(OSError), source, target:
            while data := source.recv(4096):
                time.sleep(len(data) / rate)
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)

    def accept():
        while listener.fileno() != -1:
            with contextlib.suppress(OSError):
                near = listener.accept()[0]
                far = socket.create_connection(("127.0.0.1", node.cluster_port))
                for arguments in ((near, far, bytes_per_second), (far, near, 1e12)):
                    threading.Thread(target=pump, args=arguments, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        proxy = f"https://127.0.0.1:{listener.getsockname()[1]}"
        node.config.write_text(
            node.config.read_text().replace(f"https://{node.cluster_address}", proxy)
        )
        threading.Thread(target=accept, daemon=True).start()
        yield


def test_joiner_catches_up_at_the_speed_of_its_link_before_it_votes(fresh_cluster):
    cluster = fresh_cluster(1)
    leader, root, joiner = cluster.nodes[0], cluster.root_token, cluster.node("joiner")
    cluster.mount_kv()
    call(
        leader,
        root,
        "PUT",
        "sys/storage/raft/autopilot/configuration",
        server_stabilization_time="2s",
    )

    def state(node=joiner):
        return leader.read("sys/storage/raft/autopilot/state", root)["servers"][node.name]

    # The first message then has a megabyte, which takes longer than any timeout.
    for n in range(12):
        call(leader, root, "PUT", f"kv/{n}", v="x" * 110_000)
    last = state(leader)["last_index"]
    with behind_slow_link(joiner, 70_000):
        joiner.start()
        call(joiner, None, "POST", "sys/storage/raft/join", leader_api_addr=leader.address)
        for key in cluster.keys[:3]:
            joiner.request("PUT", "sys/unseal", json={"key": key}, timeout=60)
        voter = await_that("a vote", lambda: (it := state())["status"] == "voter" and it)
    assert last <= voter["last_index"]
    assert "timed out" not in leader.log.read_text()
