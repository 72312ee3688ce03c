"""Counts the work of one request under valgrind, which a busy host does not disturb."""

import argparse
import contextlib
import itertools
import pathlib
import re
import subprocess
from collections.abc import Iterator

from engines import PLAINTEXT
from measuring import VALUE, Call, exchange, heading, put, row, rule, unstarted
from servers import Node, program_of, start_process
from waiting import await_that

KEYS, CLIENTS = 160, 16
# In this order, so that a read finds its secret.
WORKLOADS: dict[str, list[Call]] = {
    "KV v1 write": [("PUT", f"/v1/kv/{n}", VALUE) for n in range(KEYS)],
    "KV v1 read": [("GET", f"/v1/kv/{n}", None) for n in range(KEYS)],
    "KV v2 write": [("PUT", f"/v1/v2/data/{n}", {"data": VALUE}) for n in range(KEYS)],
    "KV v2 read": [("GET", f"/v1/v2/data/{n}", None) for n in range(KEYS)],
    "Transit encrypt": [("PUT", "/v1/transit/encrypt/aes", {"plaintext": PLAINTEXT})] * KEYS,
}
ROUNDS = 8
ALLOCATORS = re.compile(r"__rust_(alloc|alloc_zeroed|realloc)$")


class Server:
    """One node under valgrind, with a token that has a policy."""

    def __init__(self, node: Node, token: str) -> None:
        self.node, self.token = node, token

    def send(self, calls: list[Call], rounds: int = 1) -> None:
        repeated = itertools.chain.from_iterable(itertools.repeat(calls, rounds))
        exchange(self.node.port, ((self.token, call) for call in repeated), CLIENTS)

    def control(self, *arguments: str) -> None:
        command = ["callgrind_control", *arguments, str(self.node.process.pid)]
        subprocess.run(command, check=True, capture_output=True)


@contextlib.contextmanager
def started(is_audited: bool, *options: str) -> Iterator[Server]:
    with unstarted(1) as cluster:
        node = cluster.nodes[0]
        if is_audited:
            audit = f'audit "file" "log" {{ options {{ file_path = "{node.directory}/audit" }} }}\n'
            node.config.write_text(node.config.read_text() + audit)
        command = ["valgrind", *options, program_of("holdfast"), "server", f"-config={node.config}"]
        with node.log.open("ab") as log:
            # For huge pages the server would execute itself again, outside valgrind.
            node.process = start_process(command, log, {"HOLDFAST_LARGE_PAGES": "off"})
        await_that("the server", node.is_open, 300)
        cluster.initialise(1, 1)
        node.unseal(cluster.keys)
        cluster.mount_kv()
        root = cluster.root_token
        put(node, root, "sys/mounts/v2", type="kv-v2")
        put(node, root, "sys/mounts/transit", type="transit")
        put(node, root, "transit/keys/aes")
        policy = rule("kv/*") + rule("v2/*") + rule("transit/*")
        put(node, root, "sys/policies/acl/app", policy=policy)
        created = put(node, root, "auth/token/create", policies=["app"])
        server = Server(node, created["auth"]["client_token"])
        for calls in WORKLOADS.values():
            server.send(calls)
        yield server


def allocations(profile: str) -> int:
    calls = re.findall(r"^cfn=(.*)\ncalls=(\d+)", profile, re.MULTILINE)
    return sum(int(count) for name, count in calls if ALLOCATORS.search(name))


def count_instructions(is_audited: bool, directory: pathlib.Path) -> dict[str, tuple[float, float]]:
    """Instructions and allocations for each request, in all threads."""
    output, counts = directory / ("audited" if is_audited else "plain"), {}
    options = ["--instr-atstart=no", "--compress-strings=no", f"--callgrind-out-file={output}"]
    with started(is_audited, "--tool=callgrind", *options) as server:
        server.control("--instr=on")
        for number, (label, calls) in enumerate(WORKLOADS.items(), 1):
            server.control("--zero")
            server.send(calls, ROUNDS)
            server.control("--dump")
            profile = pathlib.Path(f"{output}.{number}").read_text()
            total = int(re.findall(r"^totals: (\d+)", profile, re.MULTILINE)[0])
            counts[label] = total / (ROUNDS * KEYS), allocations(profile) / (ROUNDS * KEYS)
    return counts


def count_copies(is_audited: bool, calls: list[Call]) -> int:
    """The bytes that `memcpy` and its relatives move in a server's whole life."""
    with started(is_audited, "--tool=dhat", "--mode=copy", "--dhat-out-file=/dev/null") as server:
        server.send(calls, ROUNDS)
        server.node.stop()
        return int(re.findall(r"Total: +([\d,]+)", server.node.log.read_text())[0].replace(",", ""))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="do not count copied bytes")
    parser.add_argument("--profiles", type=pathlib.Path, default="target/count")
    arguments = parser.parse_args()
    arguments.profiles.mkdir(parents=True, exist_ok=True)
    heading("Request", "Instructions", "Allocations", "Bytes copied")
    for is_audited in (False, True):
        idle = 0 if arguments.quick else count_copies(is_audited, [])
        for label, counts in count_instructions(is_audited, arguments.profiles).items():
            copied = None
            if not arguments.quick:
                copied = (count_copies(is_audited, WORKLOADS[label]) - idle) / (ROUNDS * KEYS)
            row(label + (", audited" if is_audited else ""), *counts, copied)


if __name__ == "__main__":
    main()
