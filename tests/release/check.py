"""Runs the campaigns that have no result for the present code, and prints a table of all.

    check.py [--status] [CAMPAIGN...]

It adds each pass to results.json at once, so an interrupted run resumes. Commit that file.
"""

import argparse
import json
import pathlib
import subprocess
import sys
import time

from campaigns import CAMPAIGNS, Campaign, Tree, environment

RESULTS = "tests/release/results.json"


def read_results(root: pathlib.Path) -> dict[str, dict]:
    return json.loads((root / RESULTS).read_text())


def has_passed(tree: Tree, campaign: Campaign) -> bool:
    return read_results(tree.root).get(campaign.name, {}).get("key") == tree.key(campaign)


def run(root: pathlib.Path, campaign: Campaign) -> None:
    """Records a pass. Reads the tree again, because it may change while campaigns run."""
    tree, begun = Tree(root), time.monotonic()
    if has_passed(tree, campaign):
        return
    if tree.output("git", "status", "--porcelain", "--", ".", f":!{RESULTS}"):
        sys.exit("release-check: commit your changes first, so that a result belongs to a commit")
    key, commit = tree.key(campaign), tree.output("git", "rev-parse", "--short=8", "HEAD").strip()
    log = root / "target" / "release-check" / f"{campaign.name}.log"
    log.parent.mkdir(parents=True, exist_ok=True)
    print(f"running {campaign.name}; log: {log.relative_to(root)}", flush=True)
    with log.open("wb") as output:
        options = {"cwd": root, "env": environment(), "stdout": output, "stderr": output}
        status = subprocess.call(["make", *campaign.arguments], **options)
    results = read_results(root)
    results.pop(campaign.name, None)
    if status != 0:
        print(*log.read_text(errors="replace").splitlines()[-20:], sep="\n")
    elif Tree(root).key(campaign) != key:
        print(f"{campaign.name} passed, but its files changed meanwhile, so it must run again")
    else:
        seconds = round(time.monotonic() - begun)
        results[campaign.name] = {"key": key, "commit": commit, "seconds": seconds}
    # A run that is killed here must not lose the other results.
    partial = log.with_name("results.json")
    partial.write_text(json.dumps(results, indent=1, sort_keys=True) + "\n")
    partial.replace(root / RESULTS)


def report(root: pathlib.Path, campaigns: list[Campaign]) -> bool:
    """Returns whether all have passed."""
    tree, results = Tree(root), read_results(root)
    due = [it for it in campaigns if not has_passed(tree, it)]
    for campaign in campaigns:
        result = results.get(campaign.name)
        if campaign not in due:
            verdict = f"passed at {result['commit']} in {result['seconds']} s"
        elif result:
            verdict = f"DUE: its inputs have changed since it passed at {result['commit']}"
        else:
            verdict = "DUE: it has failed or never run"
        print(f"{campaign.name:16} {verdict}")
    return not due


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--status", action="store_true", help="print the table and run nothing")
    parser.add_argument("names", nargs="*", metavar="CAMPAIGN")
    arguments, known = parser.parse_args(), [it.name for it in CAMPAIGNS]
    for name in set(arguments.names) - set(known):
        parser.error(f"unknown campaign {name!r}: expected one of {', '.join(known)}")
    root = pathlib.Path(__file__).resolve().parents[2]
    campaigns = [it for it in CAMPAIGNS if it.name in (arguments.names or known)]
    for campaign in [] if arguments.status else campaigns:
        run(root, campaign)
    return 0 if report(root, campaigns) else 1


if __name__ == "__main__":
    sys.exit(main())
