"""Prints how the cost of a request changes as the vault grows.

Arguments select scenarios. SCALE_SIZE=0.1 divides the large counts by ten.
"""

import itertools
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

import state
from measuring import (
    VALUE,
    Call,
    counter,
    cpu_seconds,
    exchange,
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
CREATE_TOKEN: Call = ("PUT", "/v1/auth/token/create", {"policies": ["app"]})
ROUNDS = 7
SECRET = {"data": VALUE}
LEASES = "sys/leases/lookup/auth/token/create"


def scaled(count: int) -> int:
    return int(count * float(os.environ.get("SCALE_SIZE", "1")))


def page_of(folder: str) -> Call:
    return ("GET", f"/v1/{folder}/?list=true&limit=100", None)


def puts(writes: Iterable[tuple[str, dict]]) -> Iterator[Call]:
    return (("PUT", f"/v1/{path}", body) for path, body in writes)


class Vault:
    def __init__(self, cluster: Cluster) -> None:
        cluster.form(1, 1).mount_kv()
        self.node, self.root = cluster.await_active(), cluster.root_token
        self.pid = self.node.process.pid
        self.put("kv/a", **VALUE)
        self.put("sys/policies/acl/app", policy=rule("kv/*"))

    def put(self, path: str, **body: object) -> dict:
        return put(self.node, self.root, path, **body)

    def send(self, calls: Iterable[Call], token: str = "", clients: int = 64) -> list[bytes]:
        return exchange(self.node.port, ((token or self.root, call) for call in calls), clients)

    def fill(self, writes: Iterable[tuple[str, dict]], token: str = "") -> list[bytes]:
        return self.send(puts(writes), token)

    def token(self, *policies: str) -> str:
        return self.put("auth/token/create", policies=policies)["auth"]["client_token"]

    def cost(self, call: Call = READ, token: str = "") -> float:
        """Microseconds of the server's CPU per request, over one second."""
        before = cpu_seconds(self.pid)
        load = wrk(self.node.address, token or self.root, [call], 16, 1)
        assert not load.refused and not load.broken, load
        return (cpu_seconds(self.pid) - before) / load.succeeded * 1e6

    def cost_in_turn(self, *calls: Call, token: str = "", repeat: int = 50) -> float:
        """The same for one client that sends `calls` in order."""
        return self.cpu(self.send, calls * repeat, token, 1) / repeat

    def cpu(self, work: Callable, *arguments: object) -> float:
        """Microseconds of the server's CPU during `work`."""
        before = cpu_seconds(self.pid)
        work(*arguments)
        return (cpu_seconds(self.pid) - before) * 1e6


def compare(growth: str, measure: str, small: float, large: float) -> None:
    row(growth, measure, small, large, large / small)


@dataclass
class Growth:
    """Ways to measure the CPU time of a request, and what makes the vault large."""

    name: str
    measures: dict[str, Callable[[], float]]
    grow: Callable[[], object]


def compare_in_turn(
    name: str, small: Callable[[], float], large: Callable[[], float], measure: str
) -> None:
    """Alternates between the two, so that a change in the host's speed affects both."""
    pairs = [(small(), large()) for _ in range(ROUNDS)]
    costs = map(statistics.median, zip(*pairs, strict=True))
    row(name, f"CPU µs per {measure}", *costs, statistics.median(b / a for a, b in pairs))


def run(scenario: Callable[[Vault], Iterator[Growth] | None], vault: Vault) -> None:
    """If the scenario yields a `Growth`, a second vault stays small for the comparison."""
    for growth in scenario(vault) or ():
        growth.grow()
        with unstarted(1) as cluster:
            small, name = next(scenario(Vault(cluster))), growth.name
            for measure, large in growth.measures.items():
                compare_in_turn(name, small.measures[measure], large, measure)
                name = ""


def mounts(vault: Vault) -> Iterator[Growth]:
    def change() -> float:
        writes = [("sys/mounts/new", {"type": "kv"}), ("sys/mounts/new/tune", {"description": "a"})]
        return vault.cost_in_turn(*puts(writes), READ, ("DELETE", "/v1/sys/mounts/new", None))

    count = scaled(10_000)
    yield Growth(
        f"{count:,} mounts",
        {"read": vault.cost, "enable, tune, read and disable": change},
        lambda: vault.fill((f"sys/mounts/m{n}", {"type": "kv"}) for n in range(count)),
    )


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


def keys(vault: Vault) -> Iterator[Growth]:
    def p99() -> float:
        return wrk(vault.node.address, vault.root, [READ], 1, 3).p99_ms

    count = scaled(200_000)
    vault.fill((f"kv/many/{n}", {"v": 1}) for n in range(200))
    yield Growth(
        f"{count:,} keys",
        {"page of 100": lambda: vault.cost(page_of("kv/many"))},
        lambda: vault.fill((f"kv/many/{n}", {"v": 1}) for n in range(200, count)),
    )
    quiet, whole = p99(), ("GET", "/v1/kv/many/?list=true", None)
    with ThreadPoolExecutor() as pool:
        listers = pool.submit(wrk, vault.node.address, vault.root, [whole], 8, 4)
        compare("8 clients list them all", "p99 ms of a read", quiet, p99())
        assert listers.result().succeeded


def versioned_keys(vault: Vault) -> Iterator[Growth]:
    count, page = scaled(20_000), page_of("v2/metadata")
    create, remove = ("PUT", "/v1/v2/data/new", SECRET), ("DELETE", "/v1/v2/metadata/new", None)
    vault.put("sys/mounts/v2", type="kv-v2")
    vault.fill((f"v2/data/{n}", SECRET) for n in range(200))
    yield Growth(
        f"{count:,} KV v2 keys",
        {
            "page of 100": lambda: vault.cost_in_turn(page),
            "create, page and delete": lambda: vault.cost_in_turn(create, page, remove, repeat=5),
        },
        lambda: vault.fill((f"v2/data/{n}", SECRET) for n in range(200, count)),
    )


def policies(vault: Vault) -> None:
    names = [f"p{n}" for n in range(999)]
    texts = {name: rule(f"kv/{name}/*") + rule(f"+/+/{name}") for name in names}
    vault.fill((f"sys/policies/acl/{name}", {"policy": text}) for name, text in texts.items())
    costs = [partial(vault.cost, token=vault.token("app", *more)) for more in ([], names)]
    compare_in_turn("1,000 policies on a token", *costs, "read")


def tokens(vault: Vault) -> Iterator[Growth]:
    def family(count: int) -> str:
        parent = vault.token("root")
        vault.send([CREATE_TOKEN] * count, parent)
        return parent

    def revoke(parent: str, count: int) -> float:
        return vault.cpu(vault.fill, [("auth/token/revoke", {"token": parent})]) / count

    token, few, half = vault.token("app"), scaled(5000), scaled(50_000)
    empty, small, parents = resident_mib(vault.pid), revoke(family(few), few), []
    family(200)
    yield Growth(
        f"{2 * half:,} tokens and leases",
        {
            "read": lambda: vault.cost(token=token),
            "new token": lambda: vault.cost_in_turn(CREATE_TOKEN),
            "renewal": lambda: vault.cost_in_turn(
                ("PUT", "/v1/auth/token/renew-self", None), token=token
            ),
            "page of 100 leases": lambda: vault.cost_in_turn(page_of(LEASES)),
        },
        lambda: parents.extend([family(half), family(half)]),
    )
    compare("", "resident MiB", empty, resident_mib(vault.pid))
    growth = f"{half:,} children, from {few:,}"
    compare(growth, "CPU µs per revocation", small, revoke(parents[0], half))


def leases(vault: Vault) -> None:
    def is_empty() -> bool:
        return (
            vault.node.request("GET", f"{LEASES}?list=true&limit=1", vault.root).status_code == 404
        )

    def expire(count: int) -> tuple[float, float]:
        before = cpu_seconds(vault.pid)
        vault.fill([("auth/token/create", {"policies": ["app"], "ttl": 1})] * count)
        due = time.monotonic() + 1
        await_that("the leases to expire", is_empty, seconds=120)
        return (cpu_seconds(vault.pid) - before) / count * 1e6, time.monotonic() - due

    few, many = scaled(2000), scaled(20_000)
    small, large = expire(few), expire(many)
    compare(f"{many:,} expiring leases, from {few:,}", "CPU µs per lease", small[0], large[0])
    compare("", "s until the last is deleted", small[1], large[1])


def versions(vault: Vault) -> Iterator[Growth]:
    def keep(count: int) -> None:
        vault.put("v2/config", max_versions=count)
        vault.send([write] * count, clients=1)

    read, write = ("GET", "/v1/v2/data/a", None), ("PUT", "/v1/v2/data/a", SECRET)
    vault.put("sys/mounts/v2", type="kv-v2")
    keep(10)
    measures = {"read": lambda: vault.cost(read), "write": lambda: vault.cost_in_turn(write)}
    yield Growth("100 versions, from 10", measures, lambda: keep(100))


def add_roles(vault: Vault, numbers: range) -> list[Call]:
    """Creates AppRole roles and returns a login for each."""
    role = {
        "token_policies": "app",
        "secret_id_bound_cidrs": "127.0.0.1/32",
        "bind_secret_id": False,
    }
    vault.fill((f"auth/approle/role/r{n}", {"role_id": f"r{n}", **role}) for n in numbers)
    return list(puts(("auth/approle/login", {"role_id": f"r{n}"}) for n in numbers))


def roles(vault: Vault) -> Iterator[Growth]:
    vault.put("sys/auth/approle", type="approle")
    count, login = scaled(10_000), add_roles(vault, range(100))[0]
    write = ("PUT", "/v1/auth/approle/role/r1", {"token_ttl": 60})
    yield Growth(
        f"{count:,} roles",
        {
            "login": lambda: vault.cost_in_turn(login),
            "role write": lambda: vault.cost_in_turn(write),
            "page of 100": lambda: vault.cost_in_turn(page_of("auth/approle/role")),
        },
        lambda: add_roles(vault, range(100, count)),
    )


def identities(vault: Vault) -> Iterator[Growth]:
    def add(numbers: range) -> None:
        """Each first login creates an entity."""
        responses = vault.send(add_roles(vault, numbers), clients=1)
        users.extend(json.loads(body)["auth"]["client_token"] for body in responses)
        groups = ((f"identity/group/name/g{n}", {"policies": "app"}) for n in numbers)
        vault.send(puts(groups), clients=1)

    def read_as_each() -> float:
        calls = [(user, READ) for user in itertools.islice(itertools.cycle(users), count)]
        return vault.cpu(exchange, vault.node.port, calls, 16) / count

    def write(kind: str) -> float:
        return vault.cost_in_turn(("PUT", f"/v1/identity/{kind}/name/a", {"policies": "app"}))

    vault.put("sys/auth/approle", type="approle")
    count, users = scaled(10_000), []
    add(range(100))
    login = ("PUT", "/v1/auth/approle/login", {"role_id": "r0"})
    yield Growth(
        f"{count:,} entities and groups, from 100",
        {
            "read": lambda: vault.cost(token=users[0]),
            "read, by each entity in turn": read_as_each,
            "login": lambda: vault.cost_in_turn(login),
            "entity write": lambda: write("entity"),
            "group write": lambda: write("group"),
            "page of 100": lambda: vault.cost_in_turn(page_of("identity/entity/name")),
        },
        lambda: add(range(100, count)),
    )


def connections(vault: Vault) -> None:
    def term() -> int:
        servers = vault.node.read("sys/storage/raft/autopilot/state", vault.root)["servers"]
        return max(server["last_term"] for server in servers.values())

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
    scenarios: list[Callable] = [mounts, rotations, keys, versioned_keys, policies]
    heading("Growth", "Measure", "Before", "After", "Ratio")
    for scenario in [*scenarios, tokens, leases, versions, roles, identities, connections]:
        if not wanted or scenario.__name__ in wanted:
            with unstarted(3 if scenario is connections else 1) as cluster:
                run(scenario, Vault(cluster))
    if not wanted or "volume" in wanted:
        volume(300)
        volume(100)
    if not wanted or "state" in wanted:
        state.sizes([scaled(10), scaled(100), scaled(1000)], scaled(10_240))
    if not wanted or "million" in wanted:
        state.tokens(scaled(1_000_000))
    if not wanted or "capped" in wanted:
        state.capped(scaled(1000))


if __name__ == "__main__":
    main(sys.argv[1:])
