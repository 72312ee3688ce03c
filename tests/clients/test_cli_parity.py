"""One script gives the same output, errors and exit codes with `holdfast` and with `bao`."""

import json
import os
import pathlib
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml
from servers import BAO, free_port, program_of

pytestmark = pytest.mark.beyond_openbao("a command of holdfast")

SCRIPT = pathlib.Path(__file__).parent / "testdata" / "operator.sh"

# What differs between any two clusters.
RANDOM = {
    "time": r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)",
    "uuid": r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}",
    "secret": r"(?<![\w/+])(s\.)?[A-Za-z0-9+/]{24,}=*",
    "suffix": r"(?<=[_-])[0-9a-f]{8}\b",
    "port": r"(?<=127\.0\.0\.1:)\d+",
    "index": r"(?<=Index) +\d+",
}
# Holdfast's tables show an object as JSON, and the API treats PUT and POST alike.
EQUIVALENT = {"object": r"(?<=    )(map\[.*\]|\{.*\})", "write": r"(?<=URL: )(PUT|POST)"}
COUNTERS = {"raft_committed_index", "raft_applied_index", "LastIndex", "LastContact"}
COUNTERS |= {"creation_time", "encryptions", "ttl"}


def masked(value):
    if isinstance(value, dict):
        return {key: type(it) if key in COUNTERS else masked(it) for key, it in value.items()}
    if isinstance(value, list):
        return [masked(item) for item in value]
    if isinstance(value, str):
        if "Seal Type" in value:
            # Holdfast adds a row, which may widen the columns.
            value = re.sub(" +", " ", re.sub("Holdfast Version.*\n", "", value))
        for name, pattern in (RANDOM | EQUIVALENT).items():
            value = re.sub(pattern, f"<{name}>", value)
    return value


def without_hint(output):
    """Holdfast ends an error with a remedy, and `bao` ends some with empty lines."""
    return re.sub(r"(\nstderr: (Hint: .*)?)+$", "", output)


def transcript(program, node):
    """The exit code and the comparable output of each line of the script."""
    environment = {
        "CLI": program,
        "PATH": os.environ["PATH"],
        "HOME": str(node.directory),
        "BAO_ADDR": node.address,
        "BAO_MAX_RETRIES": "0",
        # With these two, `bao` starts faster.
        "GOGC": "off",
        "GOMAXPROCS": "1",
        "CLOSED": f"http://127.0.0.1:{free_port()}",
    }
    done = subprocess.run(
        ["bash", SCRIPT],
        env=environment,
        cwd=node.directory,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=300,
        check=True,
    )
    print(f"--- standard error of {program}\n{done.stderr}")
    parsers = {"json": json.loads, "yaml": yaml.safe_load, "text": str, "code": lambda _: None}
    parsers["error"] = without_hint
    results = {}
    for record in done.stdout.split("\x1e")[1:]:
        kind, line, code, output = record.split("\x1f")
        results[int(line)] = (int(code), masked(parsers[kind](output)) if output else None)
    return results


def test_script_gives_the_same_results(fresh_cluster):
    nodes = [fresh_cluster(1, formed=False).nodes[0] for _ in range(2)]
    for node in nodes:
        node.config.write_text(node.config.read_text() + "unsafe_allow_api_audit_creation = true\n")
        node.start()
    with ThreadPoolExecutor() as pool:
        ours, theirs = pool.map(transcript, [program_of("holdfast"), BAO], nodes)
    lines = dict(enumerate(SCRIPT.read_text().splitlines(), 1))
    different = [
        f"{lines[number]}\n  holdfast: {ours.get(number)}\n  bao:      {result}"
        for number, result in theirs.items()
        if ours.get(number) != result
    ]
    assert not different, "\n".join(different)
    # Two sessions that both break down would also be equal.
    failed = [lines[number] for number, (code, _) in ours.items() if code]
    assert [line for line in failed if not re.search("code |error |status|absent", line)] == []
    assert max(ours) == max(lines)
