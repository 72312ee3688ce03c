"""Clusters whose state is in tables, and damage to those files."""

import subprocess

import replicas
from released import call
from servers import program_of
from waiting import await_that

# A state of more than 16 KiB then uses tables.
SMALL = {"snapshot_threshold": 16, "trailing_logs": 4}
SECRETS = {f"kv/{n}": {"v": f"{n:04}" * 2000} for n in range(40)}
PAGE = 4096


def tables(node):
    return sorted((node.data / "snapshots").glob("*.tbl"))


def push_out(cluster, count=48):
    """Writes until earlier writes have left memory and the log."""
    for n in range(count):
        call(cluster.await_active(), cluster.root_token, "PUT", "kv/pad", n=n)


def truncate_log(cluster):
    """Empties the log, so that no node can rebuild the state from it, and puts all entries in one
    table, in which the keys come first."""
    push_out(cluster)
    call(cluster.await_active(), cluster.root_token, "PUT", "sys/storage/raft/purge")


def filled(cluster, count=48):
    cluster.mount_kv()
    for path, secret in SECRETS.items():
        call(cluster.nodes[0], cluster.root_token, "PUT", path, **secret)

    def has_two_snapshots():
        found = len(list((cluster.nodes[0].data / "snapshots").glob("*.snap")))
        return found >= 2 or push_out(cluster, 4)

    await_that("two snapshots", has_two_snapshots)
    push_out(cluster, count)
    await_that("tables", lambda: all(tables(node) for node in cluster.living))
    return cluster


def await_secrets(cluster, node):
    def has_all():
        return all(node.read(path, cluster.root_token) == it for path, it in SECRETS.items())

    await_that(f"the secrets on {node.name}", has_all)


def corrupt(node, pages, table=None):
    """Overwrites these pages in a table of a stopped node, by default the largest. Returns it."""
    table = table or max(tables(node), key=lambda path: path.stat().st_size)
    with table.open("r+b") as file:
        for page in (it for it in pages if it * PAGE < table.stat().st_size):
            file.seek(page * PAGE + 99)
            file.write(b"rotten")
    return table


def in_one_table(fresh_cluster, size):
    cluster = filled(fresh_cluster(size, **SMALL))
    truncate_log(cluster)
    return cluster


def with_hole(cluster, pages=range(20, 36)):
    """Restarts a single node with a hole. Returns what each secret now gives."""
    node = cluster.nodes[0]
    node.stop()
    corrupt(node, pages)
    replicas.restart(node, cluster.keys[:3])
    cluster.await_active()
    return {path: node.read(path, cluster.root_token) for path in SECRETS}


def verify(snapshot):
    command = [program_of("holdfast"), "operator", "raft", "snapshot", "verify", snapshot]
    return subprocess.run(command, capture_output=True, text=True, check=False)
