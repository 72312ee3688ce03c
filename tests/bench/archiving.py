"""What a continuous snapshot schedule costs: CPU per write, bytes, and the writes at risk."""

import pathlib
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from measuring import VALUE, Call, cpu_seconds, heading, put, row, unstarted, wrk
from servers import Cluster
from waiting import relisting

AUTO = "sys/storage/raft/snapshot-auto"
TURNS, SECONDS = 9, 4
CALLS: list[Call] = [("PUT", f"/v1/kv/{n}", VALUE) for n in range(1000)]


def load(cluster: Cluster) -> tuple[float, float]:
    """The number of writes, and the CPU µs of each over all nodes."""

    def cpu() -> float:
        return sum(cpu_seconds(node.process.pid) for node in cluster.nodes)

    before = cpu()
    writes = wrk(cluster.await_active().address, cluster.root_token, CALLS, 64, SECONDS).succeeded
    # The last batch is written after the load ends.
    time.sleep(2)
    return writes, (cpu() - before) / writes * 1e6


@relisting
def archived_bytes(folder: pathlib.Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*.batch"))


def main() -> None:
    with unstarted() as plain, unstarted() as archiving, ThreadPoolExecutor() as pool:
        for cluster in (plain, archiving):
            cluster.form(1, 1).mount_kv()
        active, token = archiving.await_active(), archiving.root_token
        folder = active.directory / "backups"
        place = {"storage_type": "local", "path_prefix": str(folder), "local_max_space": 1 << 34}
        put(active, token, f"{AUTO}/config/main", continuous=True, interval="24h", **place)
        # Both are under load at once, because the host's speed drifts.
        loads = [list(pool.map(load, (plain, archiving))) for _ in range(TURNS)]
        turns = [(base, writes, cost) for (_, base), (writes, cost) in loads]
        per_write = archived_bytes(folder) / sum(writes for _, writes, _ in turns)

        # Polling costs CPU time, so the lag has a turn of its own.
        running, lags = pool.submit(load, archiving), []
        while not running.done():
            lags.append(active.read(f"{AUTO}/status/main", token)["continuous"]["lag_seconds"])
            time.sleep(0.05)
        before = archived_bytes(folder)
        time.sleep(20)
        idle = (archived_bytes(folder) - before) / 20

    ratios = sorted(cost / base for base, _, cost in turns)
    heading("Measurement", "Result")
    row("CPU µs per write without the schedule", statistics.median(turn[0] for turn in turns))
    row("Ratio with it", f"{statistics.median(ratios):.2f} ({ratios[0]:.2f}–{ratios[-1]:.2f})")
    row("Bytes archived per write of 256 B", per_write)
    row("Bytes archived per idle second", idle)
    row("Largest lag under load, s", float(max(lags)))


if __name__ == "__main__":
    main()
