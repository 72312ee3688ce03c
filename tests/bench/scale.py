"""Prints how the cost of a request changes as the vault grows. Arguments select scenarios."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from measuring import (
    VALUE,
    Call,
    counter,
    cpu_seconds,
    heading,
    put,
    resident_mib,
    row,
    rule,
    send_all,
    unstarted,
    wrk,
)
from servers import Cluster
from waiting import await_that

READ: Call = ("GET", "/v1/kv/a", None)
WRITE: Call = ("PUT", "/v1/kv/a", VALUE)


class Vault:
    def __init__(self, cluster: Cluster) -> None:
        cluster.form(1, 1).mount_kv()
        self.node, self.root = cluster.await_active(), cluster.root_token
        self.pid = self.node.process.pid
        self.put("kv/a", **VALUE)
        self.put("sys/policies/acl/app", policy=rule("kv/*"))

    def put(self, path: str, **body: object) -> dict:
        return put(self.node, self.root, path, **body)

    def fill(self, writes: Iterable[tuple[str, dict]], token: str = "") -> None:
        calls = (("PUT", f"/v1/{path}", body) for path, body in writes)
        send_all(self.node.port, token or self.root, calls)

    def token(self, *policies: str) -> str:
        return self.put("auth/token/create", policies=policies)["auth"]["client_token"]

    def cost(self, call: Call = READ, token: str = "") -> float:
        """Microseconds of the server's CPU per request: the best of three seconds."""
        costs = []
        for _ in range(3):
            before = cpu_seconds(self.pid)
            load = wrk(self.node.address, token or self.root, [call], 16, 1)
            assert not load.refused and not load.broken, load
            costs.append((cpu_seconds(self.pid) - before) / load.succeeded * 1e6)
        return min(costs)


def compare(growth: str, measure: str, small: float, large: float) -> None:
    row(growth, measure, small, large, large / small)


def mounts(vault: Vault) -> None:
    small = vault.cost()
    for first, last in [(0, 1000), (1000, 10_000)]:
        vault.fill((f"sys/mounts/m{n}", {"type": "kv"}) for n in range(first, last))
        compare(f"{last:,} mounts", "CPU µs per read", small, vault.cost())


def rotations(vault: Vault) -> None:
    def kib_per_write() -> float:
        time.sleep(2)  # The WAL fills its reserve while idle.
        before = counter(vault.pid, "io", "wchar")
        send_all(vault.node.port, vault.root, [WRITE] * 2000, clients=1)
        return (counter(vault.pid, "io", "wchar") - before) / 2000 / 1024

    small = kib_per_write()
    for _ in range(365):
        vault.put("sys/rotate")
    compare("365 key rotations", "KiB written per write", small, kib_per_write())


def keys(vault: Vault) -> None:
    def p99() -> float:
        return wrk(vault.node.address, vault.root, [READ], 1, 3).p99_ms

    page = ("GET", "/v1/kv/many/?list=true&limit=100", None)
    vault.fill((f"kv/many/{n}", {"v": 1}) for n in range(200))
    small = vault.cost(page)
    vault.fill((f"kv/many/{n}", {"v": 1}) for n in range(200, 200_000))
    compare("200,000 keys", "CPU µs per page of 100", small, vault.cost(page))
    quiet, whole = p99(), ("GET", "/v1/kv/many/?list=true", None)
    with ThreadPoolExecutor() as pool:
        listers = pool.submit(wrk, vault.node.address, vault.root, [whole], 8, 4)
        compare("8 clients list them all", "p99 ms of a read", quiet, p99())
        assert listers.result().succeeded


def policies(vault: Vault) -> None:
    names = [f"p{n}" for n in range(999)]
    texts = {name: rule(f"kv/{name}/*") + rule(f"+/+/{name}") for name in names}
    vault.fill((f"sys/policies/acl/{name}", {"policy": text}) for name, text in texts.items())
    costs = [vault.cost(token=vault.token("app", *more)) for more in ([], names)]
    compare("1,000 policies on a token", "CPU µs per read", *costs)


def tokens(vault: Vault) -> None:
    def family(count: int) -> str:
        parent = vault.token("root")
        vault.fill([("auth/token/create", {"policies": ["app"]})] * count, parent)
        return parent

    def revoke(parent: str, count: int) -> float:
        before = cpu_seconds(vault.pid)
        vault.put("auth/token/revoke", token=parent)
        return (cpu_seconds(vault.pid) - before) / count * 1e6

    token = vault.token("app")
    read, empty = vault.cost(token=token), resident_mib(vault.pid)
    small = revoke(family(5000), 5000)
    parents = [family(50_000), family(50_000)]
    compare("100,000 tokens and leases", "CPU µs per read", read, vault.cost(token=token))
    compare("", "resident MiB", empty, resident_mib(vault.pid))
    compare(
        "50,000 children, from 5,000", "CPU µs per revocation", small, revoke(parents[0], 50_000)
    )


def versions(vault: Vault) -> None:
    vault.put("sys/mounts/v2", type="kv-v2")
    vault.put("v2/config", max_versions=100)
    costs = []
    for count in (10, 90):
        vault.fill([("v2/data/a", {"data": VALUE})] * count)
        costs.append(vault.cost(("GET", "/v1/v2/data/a", None)))
    compare("100 versions, from 10", "CPU µs per read", *costs)


def identities(vault: Vault) -> None:
    role = {"token_policies": "app", "token_type": "batch"}
    vault.put("sys/auth/approle", type="approle")
    vault.put("auth/approle/role/app", role_id="app", **role)
    secret = vault.put("auth/approle/role/app/secret-id")["data"]["secret_id"]
    body = {"role_id": "app", "secret_id": secret}
    token = vault.put("auth/approle/login", **body)["auth"]["client_token"]
    login = ("PUT", "/v1/auth/approle/login", body)
    small = vault.cost(token=token), vault.cost(login)
    for kind in ("identity/entity/name", "identity/group/name", "auth/approle/role"):
        vault.fill((f"{kind}/n{n}", {"policies": "app"}) for n in range(10_000))
    compare(
        "10,000 entities, groups and roles", "CPU µs per read", small[0], vault.cost(token=token)
    )
    compare("", "CPU µs per login", small[1], vault.cost(login))


def connections(vault: Vault) -> None:
    def term() -> int:
        state = vault.node.read("sys/storage/raft/autopilot/state", vault.root)
        return max(server["last_term"] for server in state["servers"].values())

    before, idle = term(), resident_mib(vault.pid)
    load = wrk(vault.node.address, vault.root, [READ, WRITE], 5000, 60)
    peak = counter(vault.pid, "status", "VmHWM") / 1024
    compare("5,000 connections for 60 s", "peak resident MiB", idle, peak)
    row("", "Raft term", before, term(), None)
    counts = f"{load.succeeded:,.0f} / {load.refused:,.0f} / {load.broken:,.0f}"
    row("", "served / shed / broken", None, counts, None)


def volume(megabytes: int) -> None:
    with unstarted(1) as cluster:
        data = cluster.nodes[0].data
        mount = ["mount", "-t", "tmpfs", "-o", f"size={megabytes}000000", "tmpfs", data]
        if subprocess.run(mount, check=False).returncode:
            return row(f"{megabytes} MB volume", "not run: needs root", None, None, None)
        try:
            vault = Vault(cluster)
            send_all(vault.node.port, vault.root, [WRITE] * 20_000, clients=1, rate=1000)

            def status() -> int:
                return vault.node.request("PUT", "kv/a", vault.root, json=VALUE).status_code

            def fill() -> bool:
                with (data / "other").open("ab") as file:
                    subprocess.run(
                        ["cat", "/dev/zero"], stdout=file, stderr=subprocess.DEVNULL, check=False
                    )
                return status() == 507

            await_that("writes to be refused", fill)
            (data / "other").unlink()
            freed = time.monotonic()
            await_that("writes to resume", lambda: status() == 204)
            seconds = time.monotonic() - freed
            row(f"{megabytes} MB volume filled and freed", "s until a write", None, seconds, None)
        finally:
            cluster.stop_all()
            subprocess.run(["umount", data], check=True)


def main(wanted: list[str]) -> None:
    scenarios: list[Callable[[Vault], None]] = [mounts, rotations, keys, policies, tokens]
    heading("Growth", "Measure", "Before", "After", "Ratio")
    for scenario in [*scenarios, versions, identities, connections]:
        if not wanted or scenario.__name__ in wanted:
            with unstarted(3 if scenario is connections else 1) as cluster:
                scenario(Vault(cluster))
    if not wanted or "volume" in wanted:
        volume(300)
        volume(100)


if __name__ == "__main__":
    main(sys.argv[1:])
