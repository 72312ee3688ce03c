"""Signals, and the notifications that systemd receives."""

import signal
import socket
import tempfile
import time

import pytest

IGNORED = ["USR1", "USR2", "ALRM", "VTALRM", "PROF", "IO", "PWR", "XCPU", "XFSZ"]


@pytest.fixture
def systemd():
    # A socket's path is limited to 107 bytes, which tmp_path may exceed.
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    with tempfile.TemporaryDirectory() as directory, listener:
        listener.bind(f"{directory}/notify")
        listener.settimeout(60)
        yield listener


def receive(systemd):
    return dict(line.split("=", 1) for line in systemd.recv(4096).decode().splitlines())


@pytest.mark.beyond_openbao("its reload message has no timestamp")
def test_systemd_is_notified_of_start_reload_and_stop(fresh_cluster, systemd):
    (node,) = fresh_cluster(size=1, formed=False).nodes
    node.environment["NOTIFY_SOCKET"] = systemd.getsockname()
    node.start()
    assert receive(systemd) == {"READY": "1"}

    # A failed reload must end with READY too, or systemd would wait for it.
    for config in (node.config.read_text(), "not a configuration {"):
        node.config.write_text(config)
        before = time.monotonic_ns() // 1000
        node.process.send_signal(signal.SIGHUP)
        reloading = receive(systemd)
        assert reloading["RELOADING"] == "1"
        assert before <= int(reloading["MONOTONIC_USEC"]) <= time.monotonic_ns() // 1000
        assert receive(systemd) == {"READY": "1"}

    node.process.terminate()
    assert receive(systemd) == {"STOPPING": "1"}
    assert node.process.wait(timeout=60) == 0


def test_server_survives_stray_signals_and_a_missing_notify_socket(fresh_cluster, tmp_path):
    (node,) = fresh_cluster(size=1, formed=False).nodes
    node.environment["NOTIFY_SOCKET"] = str(tmp_path / "absent")
    node.start()
    for name in IGNORED:
        node.process.send_signal(signal.Signals[f"SIG{name}"])
        assert node.health() == 501, name
    node.process.terminate()
    assert node.process.wait(timeout=60) == 0


def test_notify_socket_may_be_abstract(fresh_cluster):
    (node,) = fresh_cluster(size=1, formed=False).nodes
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0holdfast-test-{node.port}")
        systemd.settimeout(20)
        node.environment["NOTIFY_SOCKET"] = f"@holdfast-test-{node.port}"
        node.start()
        assert receive(systemd)["READY"] == "1"
