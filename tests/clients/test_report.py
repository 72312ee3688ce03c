"""The harness's index.html, as Chromium shows it. JEPSEN_PROGRAM selects the harness."""

import json
import os
import shlex
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.beyond_openbao("tests the harness, not a server")

BUILT = Path(__file__).parents[2] / "target/debug/jepsen"
SECOND = 1_000_000
MARKUP = "<i>'\"&lt;</title></svg><img src=x><script>document.title=1</script>"


def op(f, value, start, end, **others):
    fields = {"process": 0, "node": "n1", "workload": "register", "key": "k", "outcome": "ok"}
    times = {"start": round(start * SECOND), "end": round(end * SECOND)}
    return fields | {"f": f, "value": value} | times | others


def sample(time, node, role, term=None, voters=None):
    membership = voters and {"index": time + 1, "voters": voters, "non_voters": []}
    return {
        "time": time * SECOND,
        "node": node,
        "role": role,
        "term": term,
        "membership": membership,
    }


@pytest.fixture
def run():
    """Ten seconds of 10 ms writes. They stop while n1 is killed, from 4 s to 6 s."""
    nodes = ["n1", "n2", "n3"]
    ticks = [*range(400), *range(600, 1000)]
    return {
        "manifest": {
            "arguments": ["jepsen", "run"],
            "seed": 7,
            "server": "Holdfast",
            "workloads": ["register"],
            "nemeses": ["kill:leader"],
            "nodes": nodes,
            "non_voters": [],
            "healed": 9 * SECOND,
        },
        "history": [op("write", n, n / 100, (n + 1) / 100, key=f"k{n}") for n in ticks],
        "faults": [
            {"nemesis": "kill", "mode": "leader", "nodes": ["n1"], "start": 4000000, "end": 6000000}
        ],
        "samples": [
            sample(0, "n1", "leader", 2, nodes),
            sample(0, "n2", "standby", 2, nodes),
            sample(4, "n1", "down"),
            sample(6, "n2", "leader", 3, nodes),
        ],
        "incidents": [],
    }


@pytest.fixture
def show(browser, run, tmp_path):
    """Analyzes the run, opens its page and returns the verdict."""

    def show():
        (tmp_path / "run.json").write_text(json.dumps(run["manifest"]))
        for name in ("history", "faults", "samples", "incidents"):
            lines = "".join(json.dumps(record) + "\n" for record in run[name])
            (tmp_path / f"{name}.jsonl").write_text(lines)
        program = os.environ.get("JEPSEN_PROGRAM", BUILT)
        assert subprocess.run([program, "analyze", tmp_path], check=False).returncode in range(4)
        browser.open((tmp_path / "index.html").as_uri())
        assert browser.errors() == []
        assert browser.texts("script, img, i, [src], [href]") == []
        assert browser.evaluate("document.documentElement.scrollWidth <= innerWidth")
        return browser.texts("h1")[0]

    return show


def edges(browser, selector):
    """Start and end of each element on the timeline, in seconds."""
    axis = browser.boxes(".timeline .track")[0]
    return [
        tuple(round((box[x] - axis["left"]) / axis["width"] * 10, 1) for x in ("left", "right"))
        for box in browser.boxes(f".timeline {selector}")
    ]


def test_valid_run_shows_faults_load_and_leaders_on_one_axis(browser, show):
    assert show() == "valid"
    assert browser.texts(".witness") == []
    assert edges(browser, ".band") == [(4, 6), (4, 6)]
    assert browser.texts(".nemesis text") == ["kill", "leader"]
    assert edges(browser, ".roles .leader") == [(0, 4), (6, 10)]
    assert browser.texts(".leaders .inside") == ["n1", "n2"]
    assert browser.texts(".terms .inside") == ["2", "3"]
    assert browser.texts(".operations td")[:6] == ["register", "write", "800", "0", "0", "10.0 ms"]
    label = browser.boxes("text")[browser.texts("text").index("10 ms")]
    assert label["top"] < browser.boxes(".line.median")[0]["top"] < label["bottom"]


def test_membership_follows_the_newest_configuration(browser, run, show):
    stale = sample(0, "n3", "standby", 3, ["n1", "n2", "n3"]) | {"time": 9 * SECOND}
    run["samples"] += [sample(8, "n2", "leader", 3, ["n2", "n3"]), stale]
    show()
    assert edges(browser, ".members .absent") == [(8, 10)]


def test_stale_read_is_drawn_after_the_write_that_it_missed(browser, run, show):
    run["history"] += [op("write", 1, 1, 2), op("read", None, 2.000001, 3, node="n2")]
    assert show() == "invalid"
    assert browser.texts(".history .code") == ["write 1", "read null"]
    write, read = browser.boxes(".history rect")
    assert write["right"] + 20 < read["left"], "a gap of one microsecond is visible"
    assert edges(browser, ".mark.violation") == [(3, 3)]
    browser.click(".witness summary")
    assert browser.each(".witness details svg", "e.checkVisibility()") == [True]


def test_recorded_markup_stays_text(browser, run, show):
    run["manifest"]["server"] = MARKUP
    for name in ("arguments", "workloads", "nemeses", "nodes"):
        run["manifest"][name] = [*run["manifest"][name], MARKUP]
    named = {"node": MARKUP, "workload": MARKUP, "key": MARKUP}
    run["history"] += [
        op("read", MARKUP, 1, 2, **named),
        op(MARKUP, MARKUP, 1, 2, outcome="fail", error=MARKUP, **named),
    ]
    run["faults"] += [
        {"nemesis": MARKUP, "mode": MARKUP, "nodes": [MARKUP], "start": 0, "end": 9 * SECOND}
    ]
    run["samples"] += [sample(1, MARKUP, "leader", 9)]
    run["incidents"] += [{"time": 1, "node": MARKUP, "message": MARKUP}]
    assert show() == "invalid"
    for selector in ("dd", ".witness td", ".incidents td", ".operations td", ".faults td"):
        assert MARKUP in browser.texts(selector), selector
    assert shlex.split(browser.texts("pre")[0]) == run["manifest"]["arguments"]
