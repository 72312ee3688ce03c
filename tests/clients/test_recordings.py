"""What a real OpenBao 2.7.2 answered, asked again.

`testdata/recordings.jsonl` is the life of a throw-away cluster: the requests
below `sys/` that its own client, node-vault and curl made, with their answers,
and what was done to its nodes meanwhile. Not in it are polls and elections, and what
a request had answered a moment before; of subjects that Holdfast has not got, and of
what tells of a whole server, there is one request a path, without its answer. `root`,
`app` and `other root` are the tokens of the cluster, of its policy `app`, and of
another cluster, which receives its archive.

Keys, tokens and addresses are replaced by those of the cluster under test, and
each answer is compared field by field. A difference that is meant is listed with
its reason. One that is not listed fails, and so does a reason that nothing needs
any more."""

import collections
import functools
import json
import operator
import pathlib
import re
import shutil
import time

from challenges import opened, unseal_key
from comparing import masked, names_in, names_of, renamed, without_added
from conftest import running
from servers import KIND, Cluster
from waiting import await_that

RECORDINGS = pathlib.Path(__file__).parent / "testdata" / "recordings.jsonl"

ABSENT = "a subject that Holdfast has not got"
WORDING = "a warning or error is worded differently"
MOVED = "a mount is moved when that is answered, not some time after"
MINIMAL = "tells of a policy what Vault tells: some clients take nothing more"
AT_ONCE = "the last share is answered when the node serves, not before"
AT_ONCE_TOO = "votes are given and taken when that is answered, not some time after"
TWICE = "asking again for what is so already is fine"
OWN_ADDRESS = "knows the API addresses of the active node and of the peers it talks to"
BY_PROXY = "streams for the active node: clients lose a redirected archive"
UNCONFIRMED = "a read that no quorum confirms is refused, by its reason"
GONE_AT_ONCE = "names who has no vote from then on"
PGP = "PGP keys are not supported"
FAILURE = "says what failed, not only to the log"
INCARNATION = "who joins must give its incarnation: a wiped directory is another member"
WITH_ITS_SEAL = "the shares of a foreign archive open it at once, not after the next start"
ITS_SHARES = "tells how many shares the archive needs, not the state before it"
MODE = "tells the mode of the cluster, which has not changed"
REMOVED = "a removed node says so, seals itself and answers nothing from what it has"
PARSER = "names the place in the words of another parser"
WARNS = "a node that cannot serve says why"

# For these reasons only values differ: the status and the names of all fields
# are as recorded.
OF_VALUES = {AT_ONCE_TOO, OWN_ADDRESS, PGP, FAILURE, ITS_SHARES, MODE, PARSER, WARNS, WORDING}

# In a request: the answer to the last challenge.
OPENED = "<opened challenge>"

# What a line of the recording begins with (node, verb, path, what it was for) →
# why the answer differs.
DIFFERENCES = {
    r"\S+ \S+ sys/(audit|config|host-info|namespaces)": ABSENT,
    r"\S+ \S+ sys/(plugins|quotas|version-history)": ABSENT,
    r"\S+ GET sys/mounts\?help=1": ABSENT,
    r"\S+ GET sys/polic(y|ies/acl)/\w": MINIMAL,
    r"\S+ PUT sys/policies/acl/bad .*no HCL": PARSER,
    r"\S+ GET sys/replication/status": "OpenBao has no replication",
    r"\S+ POST sys/remount": MOVED,
    r"\S+ POST sys/mounts/x .*nosuchengine": WORDING,
    r"\S+ POST sys/(mounts/kvdef/tune .*version=2|internal/ui/mounts$)": WORDING,
    r"\S+ PUT sys/init$": PGP,
    r"\S+ \S+ sys/rekey/init": "answers as Vault does; OpenBao has switched it off",
    r"node4 \S+ \S+ (unseal with|status after unseal|read the foreign|peers after)": WITH_ITS_SEAL,
    r"node4 GET sys/seal-status status after forced": ITS_SHARES,
    r"node4 GET sys/health health after forced": WARNS,
    r"\S+ \S+ sys/(leader|unseal) .*(KEY3|share 3|node3 3|1 of 1|keys 3)": AT_ONCE,
    r"\S+ PUT sys/storage/raft/bootstrap/answer unseal": INCARNATION,
    r"\S+ POST sys/storage/raft/join .*dead leader": FAILURE,
    r"\S+ GET sys/storage/raft/configuration (no quorum|list-peers without)": UNCONFIRMED,
    r"\S+ GET sys/storage/raft/configuration (bao operator raft list|list-peers)": AT_ONCE_TOO,
    r"\S+ GET sys/storage/raft/autopilot/state state after demote": GONE_AT_ONCE,
    r"\S+ GET sys/storage/raft/autopilot/state (autopilot|standby|state with|one dead)": AT_ONCE_TOO,
    r"\S+ PUT sys/storage/raft/promote (bao operator raft promote node3|promote already)": TWICE,
    r"\S+ PUT sys/storage/raft/demote demote already": TWICE,
    r"\S+ GET sys/ha-status ": OWN_ADDRESS,
    r"\S+ \S+ sys/storage/raft/snapshot(-force)? standby": BY_PROXY,
    r"\S+ GET sys/health no quorum": MODE,
    r"\S+ GET sys/(health|seal-status|leader) removed node": REMOVED,
}

# A read that differs is asked again: elections and joins take their time.
PATIENCE_SECONDS = 4


class Replay:
    """A cluster that stands for the recorded one."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.nodes = {node.name: node for node in cluster.nodes}
        self.names = names_of(cluster.nodes)
        # Recorded key share → ours.
        self.shares = {}
        self.tokens = {"stranger": "s.bogus"}
        self.challenge = None
        self.archive = b""

    def do(self, act):
        """What happened between two requests."""
        node = self.nodes.get(act.get("node"))
        match act["do"]:
            case "start":
                node.start()
            case "kill":
                node.kill()
            case "wipe":
                node.kill()
                shutil.rmtree(node.data)
                node.data.mkdir()
            case "lead":
                self.let_lead(node)
            case "promote":
                # OpenBao's client forgets to say that it is to stay without a vote.
                path, body = "sys/storage/raft/promote", {"server_id": node.name}
                self.cluster.await_active().request("PUT", path, self.cluster.root_token, json=body)
                self.cluster.await_voters(3)
            case "await removal" if KIND == "holdfast":
                await_that(f"{node.name} to know it", lambda: node.health() == 530)
            case "await challenge":
                await_that("the join challenge", lambda: node.seal_status()["initialized"])
            case "await active":
                self.cluster.await_active()
            case "await voters":
                self.cluster.await_voters(act["count"])

    def let_lead(self, node):
        """The recorded leader did not change when ours did."""
        active = self.cluster.await_active()
        if active is not node:
            path, body = "sys/storage/raft/transfer-leader", {"server_id": node.name}
            active.request("PUT", path, self.cluster.root_token, json=body)
        await_that(f"{node.name} to be active", lambda: node.health() == 200)

    def answer(self, exchange):
        """What the cluster under test answers: status and masked body."""
        body = exchange.get("body") or {}
        content = body.get("text")
        if "json" in body:
            content = self.ours(json.dumps(body["json"]))
        elif "archive" in body:
            content = self.archive
        token = self.tokens.get(exchange.get("token"))
        method, path = exchange["method"], exchange["path"]
        node = self.nodes[exchange["node"]]
        headers = exchange.get("headers", {})
        answer = node.request(method, path, token, headers=headers, data=content, timeout=60)
        if exchange["answer"] is None:
            return answer.status_code, None
        if answer.headers.get("Content-Type") == "application/gzip":
            self.archive = answer.content
            return answer.status_code, "archive"
        try:
            body = answer.json()
        except ValueError:
            return answer.status_code, renamed(answer.text, self.names)
        self.learn(exchange, body)
        return answer.status_code, without_added(path, masked(body, None, self.names))

    def learn(self, exchange, body):
        """Keeps of an answer what later requests need."""
        if "root_token" in body:
            for form in ("keys", "keys_base64"):
                self.shares.update(zip(exchange["answer"][form], body[form]))
            if "root" in self.tokens:
                self.tokens["other root"] = body["root_token"]
            else:
                self.tokens["root"] = self.cluster.root_token = body["root_token"]
                self.cluster.keys = body["keys_base64"]
        if "keeps" in exchange:
            auth, wrapped = body["auth"], body["wrap_info"]
            self.tokens[exchange["keeps"]] = auth["client_token"] if auth else wrapped["token"]
        if "challenge" in (body.get("data") or {}):
            self.challenge = body["data"]["challenge"]

    def ours(self, text):
        """A recorded text with the addresses and keys of this cluster."""
        for ours, name in self.names.items():
            text = text.replace(name, ours)
        for name, token in self.tokens.items():
            text = text.replace(f"<{name} token>", token)
        if OPENED in text:
            text = text.replace(OPENED, opened(self.challenge, unseal_key(self.cluster.keys[:3])))
        for recorded, ours in self.shares.items():
            text = text.replace(recorded, ours)
        return text

    def settled(self, exchange, is_right, patience):
        """The answer; of a read, a right one if it comes in time."""
        deadline = time.monotonic() + patience
        while True:
            seen = self.answer(exchange)
            late = time.monotonic() > deadline
            if is_right(seen) or late or exchange["method"] not in ("GET", "HEAD"):
                return seen
            time.sleep(0.1)


def same_names(one, other):
    """Whether two answers have one status, and fields of the same names. A node's status
    may add warnings."""
    if isinstance(other[1], dict) and "sealed" in other[1]:
        other = other[0], {name: value for name, value in other[1].items() if name != "warnings"}
    return one[0] == other[0] and names_in(one[1]) == names_in(other[1])


def test_recorded_requests_are_answered_as_recorded(tmp_path):
    lines = [json.loads(line) for line in RECORDINGS.read_text().splitlines()]
    unexplained, used, count = [], collections.Counter(), 0
    with running(Cluster(tmp_path, size=4)) as cluster:
        replay = Replay(cluster)
        for line in lines:
            if "do" in line:
                replay.do(line)
                continue
            count += 1
            name = "{node} {method} {path} {label}".format(**{"label": "", **line}).strip()
            reason = next((prefix for prefix in DIFFERENCES if re.match(prefix, name)), None)
            if line["status"] == 403:
                reason = None  # Who may not is refused alike, whatever the subject.
            expected = line["status"], masked(line["answer"], None, {})
            is_exempt = reason is not None and DIFFERENCES[reason] not in OF_VALUES
            alike = same_names if reason else operator.eq
            is_right = functools.partial(alike, expected)
            seen = replay.settled(line, is_right, 0 if is_exempt else PATIENCE_SECONDS)
            if seen != expected and (is_exempt or is_right(seen)):
                used[reason] += 1
            elif seen != expected:
                unexplained.append(name)
                print(f"{name}\n  recorded: {expected}\n  now:      {seen}")
    print(f"{count} answers, {used.total()} differ for a reason")
    assert not unexplained, f"{len(unexplained)} of {count} differ:\n" + "\n".join(unexplained)
    stale = sorted(set(DIFFERENCES) - set(used))
    assert not stale or KIND == "openbao", f"listed, and the same by now: {stale}"
