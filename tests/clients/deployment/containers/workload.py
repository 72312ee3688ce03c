"""What the tests of the image and the unit ask of a server."""

import os
import re

import hvac

VALUE_BYTES = 256 << 10


def initialize(client):
    """Initializes a server that has an auto seal, and returns its root token."""
    return client.sys.initialize(recovery_shares=1, recovery_threshold=1)["root_token"]


def connect(port, secrets, token=""):
    return hvac.Client(f"https://127.0.0.1:{port}", token, verify=str(secrets / "ca.crt"))


def write_20_mib(client):
    client.sys.enable_secrets_engine("kv", path="bulk")
    values = [os.urandom(VALUE_BYTES // 2).hex() for _ in range((20 << 20) // VALUE_BYTES)]
    for number, value in enumerate(values):
        client.write_data(f"bulk/{number}", data={"value": value})
    return values


def assert_serves(client, values):
    client.write_data("bulk/more", data={"value": "1"})
    wrong = [n for n, v in enumerate(values) if client.read(f"bulk/{n}")["data"]["value"] != v]
    assert wrong == []


def locked_kib(status):
    """From the text of /proc/PID/status."""
    return int(re.search(r"VmLck:\s+(\d+)", status)[1])
