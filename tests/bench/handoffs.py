"""Counts the thread wake-ups, system calls and peer messages of a request, over three nodes."""

import argparse
import collections
import contextlib
import os
import pathlib
import re
import signal
import statistics
import subprocess

from contenders import Contender, vault
from measuring import cpu_seconds, heading, row, wrk

WORKLOADS = [("write", 1), ("write", 64), ("write", 256), ("read", 1), ("read", 64)]
COLUMNS = ["Requests/s", "CPU µs", "Followers' share, %", "Wake-ups", "Disk waits"]
COLUMNS += ["System calls", "Messages"]


def messages(pids: list[int], api_port: int) -> int:
    """The TCP segments with data that the nodes have sent each other. A message usually has one."""
    command = ["ss", "-tinpOH", f"sport != :{api_port}"]
    lines = subprocess.check_output(command, text=True).splitlines()
    own = " ".join(line for line in lines if any(f"pid={pid}," in line for pid in pids))
    return sum(map(int, re.findall(r"data_segs_out:(\d+)", own)))


def sleeps(pids: list[int]) -> collections.Counter[str]:
    """How often the threads of each name have blocked."""
    counts: collections.Counter[str] = collections.Counter()
    for pid in pids:
        for file in pathlib.Path(f"/proc/{pid}/task").glob("*/status"):
            with contextlib.suppress(OSError):
                fields = dict(line.split(":", 1) for line in file.read_text().splitlines())
                counts[fields["Name"].strip()] += int(fields["voluntary_ctxt_switches"])
    return counts


def measure(server: Contender, calls: str, clients: int, seconds: int) -> dict[str, float]:
    pids, port = server.pids, server.ports[0]
    arguments = (f"http://127.0.0.1:{port}", server.token, server.calls[calls], clients, seconds)
    before = list(map(cpu_seconds, pids))
    load = wrk(*arguments)
    cpu = [cpu_seconds(pid) - then for pid, then in zip(pids, before, strict=True)]
    times = [load.rate, sum(cpu) / load.succeeded * 1e6, 100 * sum(cpu[1:]) / sum(cpu)]

    # Counting slows the system calls, so it has a run of its own. State 2 is a wait for the disk.
    command = ["perf", "stat", "-x,", "-p", ",".join(map(str, pids))]
    command += ["-e", "raw_syscalls:sys_enter", "-e", "sched:sched_switch"]
    perf = subprocess.Popen([*command, "--filter=prev_state==2"], stderr=subprocess.PIPE, text=True)
    slept, sent = sleeps(pids), messages(pids, port)
    count = wrk(*arguments).succeeded
    slept, sent = sleeps(pids) - slept, messages(pids, port) - sent
    perf.send_signal(signal.SIGINT)
    system_calls, disk = map(int, re.findall(r"^\d+", perf.communicate()[1], re.MULTILINE))
    counts = [it / count for it in (slept.total() - disk, disk, system_calls, sent)]
    threads = {name: total / count for name, total in slept.items()}
    return dict(zip(COLUMNS, times + counts, strict=True)) | threads


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", type=pathlib.Path, help="builds that take turns")
    parser.add_argument("--seconds", type=int, default=2, help="duration of one turn")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--threads", nargs="*", default=[], help="also count these threads' waits")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        servers = []
        for program in options.programs:
            os.environ["HOLDFAST_PROGRAM"] = str(program.resolve())
            servers.append(vault(stack, "holdfast"))
        columns = COLUMNS + options.threads
        heading("Request, clients", "Build", *columns)
        for calls, clients in WORKLOADS:
            turns = [measure(it, calls, clients, options.seconds) for it in servers * options.turns]
            for number, program in enumerate(options.programs):
                own = turns[number :: len(servers)]
                medians = [statistics.median(it.get(name, 0) for it in own) for name in columns]
                row(f"{calls}, {clients}", program.name, *medians)


if __name__ == "__main__":
    main()
