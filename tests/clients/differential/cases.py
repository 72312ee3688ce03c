"""Seeded random policies, tokens and requests, and simpler variants of them."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from random import Random

from .areas import AREAS

CAPABILITIES = ["create", "read", "update", "delete", "list", "patch", "scan", "sudo"]
METHODS = ["GET", "LIST", "PUT"] * 4 + ["POST", "DELETE"] * 2 + ["PATCH", "SCAN", "HEAD", "OPTIONS"]
QUERIES = ["list=true", "list=false", "scan=true", "help=1", "v=x", "V=y", "w="]
QUERIES += ["limit=1", "limit=3", "limit=0", "limit=-1", "limit=max", "after=a"]
VALUES = ["[]", '["x"]', '["x*"]', '["*y", true]', '["*"]', "[1]", '["1"]']
# ACCESSOR stands for each server's own accessor of the auth method.
TEMPLATES = [
    "{{identity.entity.aliases.ACCESSOR.name}}",
    "{{identity.entity.aliases.ACCESSOR.custom_metadata.k}}",
    "{{identity.entity.name}}",
    "{{ identity.entity.metadata.k }}",
    "{{identity.entity.metadata.missing}}",
    "{{identity.groups.names.ab.name}}",
    "{{identity.groups.names.b.metadata.k}}",
]


@dataclass(frozen=True)
class Rule:
    policy: int
    path: str
    capabilities: tuple[str, ...]
    options: tuple[str, ...]

    def __str__(self) -> str:
        lines = [f"capabilities = {json.dumps(self.capabilities)}", *self.options]
        return f'path "{self.path}" {{\n  ' + "\n  ".join(lines) + "\n}\n"


@dataclass(frozen=True)
class Caller:
    rules: tuple[Rule, ...]
    kind: str  # service, batch, login, or member: a login whose identity has the policies
    has_default: bool

    def simpler(self) -> Iterator["Caller"]:
        for index, rule in enumerate(self.rules):
            variants: list[tuple[Rule, ...]] = [()]
            variants += [(replace(rule, options=o),) for o in without_one(rule.options)]
            variants += [(replace(rule, capabilities=c),) for c in without_one(rule.capabilities)]
            for variant in variants:
                yield replace(self, rules=self.rules[:index] + variant + self.rules[index + 1 :])
        if self.kind != "service" or self.has_default:
            yield replace(self, kind="service", has_default=False)


@dataclass(frozen=True)
class Request:
    area: str
    method: str
    path: str
    query: str
    body: dict
    wrap_ttl: str

    def simpler(self) -> Iterator["Request"]:
        if self.query:
            yield replace(self, query="")
        if self.wrap_ttl:
            yield replace(self, wrap_ttl="")
        for items in without_one(tuple(self.body.items())):
            yield replace(self, body=dict(items))


def without_one(items: tuple) -> list[tuple]:
    return [items[:index] + items[index + 1 :] for index in range(len(items))]


def generate(seed: int, count: int) -> tuple[Caller, list[Request]]:
    random = Random(seed)
    areas = ["kv", *AREAS]
    area = areas[seed % len(areas)]
    patterns = [pattern(random, area) for _ in range(random.randint(2, 7))]
    rules = [rule(random, random.choice(patterns)) for _ in range(len(patterns) + 2)]
    if random.random() < 0.5:
        rules.append(Rule(0, "*", tuple(CAPABILITIES), ()))
    kind = random.choice(["service", "service", "login", "member", "batch"])
    caller = Caller(tuple(rules), kind, random.random() < 0.4)
    return caller, [request(random, area) for _ in range(count)]


def pattern(random: Random, area: str) -> str:
    parts = random.choice(AREAS[area].paths).split("/")
    if random.random() < 0.25:
        parts = parts[: random.randint(1, len(parts))]
    spellings = ([part, "+", part.upper(), random.choice(TEMPLATES)] for part in parts)
    path = "/".join(random.choices(options, [40, 7, 1, 4])[0] for options in spellings)
    path = random.choice([""] * 9 + ["/"]) + path + random.choice(["", "", "", "/", "*", "/*"])
    return path.replace("+*", "+/*")


def rule(random: Random, path: str) -> Rule:
    capabilities = [name for name in CAPABILITIES if random.random() < 0.6]
    if random.random() < 0.2:
        capabilities.append("deny")

    def parameters() -> str:
        names = random.sample(["v", "W", "*", "ttl", "policies", "type"], random.randint(1, 3))
        return "{" + ", ".join(f'"{name}" = {random.choice(VALUES)}' for name in names) + "}"

    options = [
        f"allowed_parameters = {parameters()}",
        f"denied_parameters = {parameters()}",
        f'required_parameters = ["{random.choice(["v", "W", "limit"])}"]',
        "pagination_limit = " + random.choice(["1", '"2"', "0x3", "-1"]),
        random.choice(['min_wrapping_ttl = "500ms"', "min_wrapping_ttl = 4", "max_wrapping_ttl=3"]),
        'expiration = "' + random.choice(["2001", "2201"]) + '-01-01T00:00:00Z"',
    ]
    chosen = tuple(option for option in options if random.random() < 0.1)
    return Rule(random.randrange(3), path, tuple(capabilities), chosen)


def request(random: Random, area: str) -> Request:
    parts = random.choice(AREAS[area].paths).split("/")
    while random.random() < 0.35:
        index = max(random.choices(range(len(parts)), k=3))
        part = parts[index]
        affix = random.choice(["/", "/", "%2F", "%20", "+", "*"])
        respelled = [part.upper(), part.title(), part + affix, part + affix, affix + part]
        parts[index] = random.choice([*respelled, part.replace("a", "%61"), f"%2E/{part}"])
    return Request(
        area,
        random.choice(METHODS),
        "/".join(parts),
        random.choice(QUERIES) if random.random() < 0.25 else "",
        random.choice(AREAS[area].bodies),
        random.choice(["2", "3500ms", "5s"]) if random.random() < 0.08 else "",
    )
