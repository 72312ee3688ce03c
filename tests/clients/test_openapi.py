"""schemathesis over the OpenAPI document: requests that follow it, requests that
miss it, and every answer held against it. OPENAPI_EXAMPLES (how many random
requests an operation gets) and OPENAPI_SEED make another run: `make openapi`.

schemathesis loads this file, too, for what is at its end."""

import json
import os
import pathlib
import re
import subprocess
import sys
import zlib

import pytest
import schemathesis

from servers import KIND

pytestmark = pytest.mark.skipif(KIND == "openbao", reason="the document is Holdfast's")

EXAMPLES = os.environ.get("OPENAPI_EXAMPLES", "2")
SEED = os.environ.get("OPENAPI_SEED", "1")
IS_SLICE = "OPENAPI_EXAMPLES" not in os.environ

CHECKS = (
    "status_code_conformance",
    "content_type_conformance",
    "response_schema_conformance",
    "ignored_auth",
    "answer_is_meant",
)
# They take the node or its role from those that follow: in runs of their own.
LEADERSHIP = r"^/sys/(step-down|storage/raft/transfer-leader)$"
SEAL = r"^/sys/seal$"
# They may take the token from those that follow: by accessors, too, which the
# fuzzer learns from answers.
FAREWELL = r"^/auth/token/revoke"

# What a node without a cluster answers, beside init.
ALONE = r"^/sys/(health|leader|seal|seal-status|unseal|storage/raft/join(/status)?)$"

# Where, status and text of what may be answered beyond 499, as real servers do.
MEANT = [
    (r"^/identity/", 500, "invalid (metadata|entity ID)|member group ID"),
    (r"/storage/raft/(promote|demote|transfer-leader)$", 500, "not found in raft configuration"),
    (r"^/sys/capabilities$", 500, "no token found"),
    (r"/users/\{\w+\}/(password|policies)$", 500, "username does not exist"),
    (r"^/cubbyhole/", 500, "missing (path|data fields)"),
    (r"/storage/raft/join$", 500, "failed to join raft cluster"),
    (r"/storage/raft/bootstrap$", 500, "cluster already has state"),
    (r"/storage/raft/snapshot(-force|-load)?$", 500, "failed to (read|decompress) snapshot"),
    (r"", 500, "put failed due to (value|key) being too large"),
    (r"", 503, "^Vault is sealed$"),
]


@pytest.fixture(scope="module")
def document(cluster, tmp_path_factory):
    """A file: a sealed node does not give it out."""
    people = cluster.nodes[0].request("POST", "sys/auth/people", cluster.root_token, json={"type": "userpass"})
    assert people.status_code == 204, people.text
    # Otherwise a generated quota would reject most later requests.
    exempt = {"rate_limit_exempt_paths": ["*"]}
    assert cluster.nodes[0].request("PUT", "sys/quotas/config", cluster.root_token, json=exempt).ok
    answer = cluster.nodes[0].request("GET", "sys/internal/specs/openapi", cluster.root_token)
    assert answer.status_code == 200, answer.text
    path = tmp_path_factory.mktemp("openapi") / "openapi.json"
    path.write_text(answer.text)
    return path


def run(document, node, token, *options, examples=EXAMPLES, checks=CHECKS):
    """Runs schemathesis; its report is the reason if it finds anything."""
    environment = {
        **os.environ,
        "SCHEMATHESIS_HOOKS": pathlib.Path(__file__).stem,
        "PYTHONPATH": str(pathlib.Path(__file__).parent),
        # One for all runs: what hypothesis computes first is kept there.
        "HOME": str(document.parent),
    }
    done = subprocess.run(
        [pathlib.Path(sys.executable).with_name("st"), "run", document]
        + ["--url", f"{node.address}/v1", "--header", f"X-Vault-Token: {token}"]
        + ["--checks", ",".join(checks), "--seed", SEED, "--max-examples", examples]
        + ["--phases", "examples,coverage,fuzzing", "--continue-on-failure", "--no-color"]
        + ["--warnings", "off", "--suppress-health-check", "all", *options],
        env=environment,
        cwd=document.parent,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    print(done.stdout)


def test_answers_are_documented(document, cluster):
    """Through a standby: it passes on what only the active node can do."""
    others = f"({LEADERSHIP})|({SEAL})|({FAREWELL})|(^/sys/quotas/config$)"
    # A demoted cluster would refuse every later request.
    others += "|(^/sys/replication/dr/primary/demote$)"
    # Its response never ends.
    others += "|(^/sys/monitor$)|(^/sys/events/subscribe/)"
    arguments = (document, cluster.standbys()[0], cluster.root_token, "--exclude-path-regex", others)
    if not IS_SLICE:
        run(*arguments)
        return
    # Boundary values take about 40 requests for each operation. The seed selects their paths.
    paths = sorted(json.loads(document.read_text())["paths"])
    chosen = [path for path in paths if zlib.crc32(path.encode()) % 5 == int(SEED) % 5]
    run(*arguments, "--phases", "coverage", *(f"--include-path={path}" for path in chosen))
    run(*arguments, "--phases", "examples,fuzzing")


def test_answers_about_the_end_of_tokens_are_documented(document, cluster):
    node = cluster.standbys()[0]
    made = node.request("POST", "auth/token/create", cluster.root_token, json={"ttl": "1h"})
    assert made.ok, made.text
    token = made.json()["auth"]["client_token"]
    run(document, node, token, "--include-path-regex", FAREWELL, examples="1")


def test_answers_are_documented_while_leadership_moves(document, cluster):
    node = cluster.standbys()[0]
    run(document, node, cluster.root_token, "--include-path-regex", LEADERSHIP, examples="1")
    cluster.await_active()


def test_answers_of_a_sealed_node_are_documented(document, cluster):
    node = cluster.standbys()[0]
    # A sealed node is sealed for everybody.
    checks = [check for check in CHECKS if check != "ignored_auth"]
    sealing = ("--include-path-regex", SEAL)
    run(document, node, cluster.root_token, *sealing, examples="1", checks=checks)
    assert node.seal_status()["sealed"]
    others = ("--exclude-path-regex", "/join$")
    if IS_SLICE:
        # A sealed node refuses a request before it reads the fields, so the slice varies none.
        others += ("--phases", "fuzzing")
    run(document, node, cluster.root_token, *others, examples="1", checks=checks)
    node.unseal(cluster.keys[:3])


def test_answers_of_a_node_without_a_cluster_are_documented(document, fresh_cluster):
    [node] = fresh_cluster(size=1, formed=False).nodes
    node.start()
    # It has no tokens to ask for.
    checks = [check for check in CHECKS if check != "ignored_auth"]
    alone = ("--include-path-regex", ALONE, "--phases", "fuzzing")
    run(document, node, "none", *alone, checks=checks)
    assert not node.seal_status()["initialized"]
    # The first request that fits founds a cluster.
    run(document, node, "none", "--include-path-regex", r"^/sys/init$", examples="1", checks=checks)


@schemathesis.serializer("application/gzip")
def archive(_context, value):
    return value if isinstance(value, bytes) else str(value).encode()


@schemathesis.hook
def before_call(_context, case, _options):
    """Omits the statuses that a caller chooses for sys/health: the document lists only the
    defaults. Invalid values stay, and test_conformance.py checks the valid ones."""
    if case.operation.path != "/sys/health" or not isinstance(case.query, dict):
        return
    for name, value in list(case.query.items()):
        values = value if isinstance(value, list) else [value]
        if name.endswith("code") and any(re.fullmatch(r"\+?0*[2-9]\d\d", str(it)) for it in values):
            del case.query[name]


@schemathesis.check
def answer_is_meant(_context, response, case):
    """Other verbs than those described are refused; PUT is the same as POST."""
    if case.method not in (case.operation.method.upper(), "PUT"):
        assert response.status_code >= 400, f"{case.method} is answered and not described"
    if response.status_code < 500 or case.operation.path == "/sys/health":
        return
    errors = json.loads(response.content)["errors"]
    for where, status, text in MEANT:
        here = re.search(where, case.operation.path) and status == response.status_code
        if here and re.search(text, errors[0]):
            return
    raise AssertionError(f"{case.method} {case.path} answered {response.status_code}: {errors}")
