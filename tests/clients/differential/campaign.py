"""Compares the two servers and shrinks each difference."""

import re
from collections import Counter
from urllib.parse import unquote

from .cases import Caller, Request, generate
from .target import Outcome, Target

REQUESTS_PER_SEED = 100
FAILURES = ("only Holdfast allows", "only OpenBao allows", "different effect")
# The areas whose names ignore case; see docs/auth/policies.md.
IGNORING_CASE = ("policies", "users", "entity", "group", "approle", "jwt", "kubernetes")


def classify(caller: Caller, request: Request, ours: Outcome, theirs: Outcome) -> str:
    path = unquote(request.path)
    if ours.allowed and not theirs.allowed:
        if theirs.status == 404 and re.search(r"/users/[^/]*\+", path):
            return "both authorize; OpenBao has no user names with +"
        if request.query == "help=1" and theirs.errors == ["missing role_id"]:
            return "both authorize; OpenBao fails to give help for the AppRole login"
        if request.query == "help=1" and theirs.status == 400 and "sys/wrapping/" in path:
            return "help only; OpenBao wants a wrapping token to describe a wrapping route"
        if "could not find version data" in str(theirs.errors):
            return "both authorize; OpenBao finds a version only by its writer's spelling"
        return "only Holdfast allows"
    if not theirs.allowed:
        return "both refuse"
    if ours.allowed and ours.effect == theirs.effect:
        return "both allow"
    if ours.allowed:
        if re.search(r"/users/\w*[A-Z]\w*/|//", path) or is_respelled(path):
            return "both allow; the name is normalized differently"
        page, whole = (set(each.effect["data"].get("keys", [])) for each in (ours, theirs))
        if page < whole and re.search("limit|after", f"{request.query} {caller.rules}"):
            return "both allow; only Holdfast pages this list"
        return "different effect"
    return expected_refusal(caller, request, ours) or "only OpenBao allows"


def is_respelled(path: str) -> bool:
    """Whether the path names an entity or group in other than its canonical case."""
    return bool(re.match(r"identity/\w+/name/(?!Boss$).*[A-Z]", path))


def denies_respelled(caller: Caller, path: str) -> bool:
    """Whether a deny with capitals names the path, or a folder above it, in another case."""
    denied = [it.path.removeprefix("/") for it in caller.rules if "deny" in it.capabilities]
    literals = [re.split(r"[+*]", pattern)[0] for pattern in denied]
    return any(not it.islower() and f"{path.lower()}/".startswith(it.lower()) for it in literals)


def expected_refusal(caller: Caller, request: Request, ours: Outcome) -> str | None:
    """Why Holdfast refuses a request that OpenBao serves; see docs/auth/policies.md."""
    if request.query == "help=1":
        return "not implemented: help"
    if (
        request.area == "kv2"
        and request.wrap_ttl
        and (ours.status, ours.errors) == (404, ["no body"])
    ):
        return "both authorize; OpenBao wraps an empty 404 in a 200"
    path = unquote(request.path)
    if request.area not in ("kv", "cubbyhole") and re.search(r"//|/$|/users/.*[A-Z].*/", path):
        return "stricter: the path is not canonical"
    is_lowered = re.search("/(role|request-headers)/[^/]*[A-Z]", path)
    if ours.status == 403 and (is_respelled(path) or is_lowered):
        return "stricter: the stored spelling of the name is denied"
    if ours.status == 403 and request.area in IGNORING_CASE and denies_respelled(caller, path):
        return "stricter: a deny covers every spelling"
    if (
        ours.status == 403
        and any(isinstance(v, list | int) or "," in str(v) for v in request.body.values())
        and any("denied_parameters" in str(rule) for rule in caller.rules)
    ):
        return "stricter: denied_parameters match numbers and list elements"
    if ours.status in (400, 404, 405) and request.area not in ("kv", "kv2", "cubbyhole"):
        return "both authorize; Holdfast rejects the input"
    return None


class Campaign:
    def __init__(self, holdfast: Target, openbao: Target) -> None:
        self.targets = (holdfast, openbao)
        self.counts: Counter[str] = Counter()
        self.reports: dict[tuple, str] = {}

    def run(self, seed: int) -> None:
        caller, requests = generate(seed, REQUESTS_PER_SEED)
        for request in requests:
            verdict, ours, theirs = self.compare(caller, request)
            self.counts[verdict] += 1
            kind = (verdict, request.area, ours.status, theirs.status)
            if verdict in FAILURES and kind not in self.reports:
                report = self.shrink(verdict, caller, request)
                replay = f"make differential DIFFERENTIAL_SEEDS={seed}..{seed + 1}"
                self.reports[kind] = f"{verdict} (replay: {replay})\n{report}"

    def compare(self, caller: Caller, request: Request) -> tuple[str, Outcome, Outcome]:
        ours, theirs = (target.run(caller, request) for target in self.targets)
        return classify(caller, request, ours, theirs), ours, theirs

    def shrink(self, verdict: str, caller: Caller, request: Request) -> str:
        candidates = [(caller, simpler) for simpler in request.simpler()]
        candidates += [(simpler, request) for simpler in caller.simpler()]
        for candidate in candidates:
            if self.compare(*candidate)[0] == verdict:
                return self.shrink(verdict, *candidate)
        _, ours, theirs = self.compare(caller, request)
        return f"  {caller}\n  {request}\n  Holdfast: {ours}\n  OpenBao: {theirs}"
