"""One server under test. Every request starts from the same state."""

import json
import re
from dataclasses import dataclass
from http.client import HTTPConnection
from urllib.parse import quote, unquote

from waiting import await_that

from .areas import AREAS, HASH, MACHINE_ROLES, PASSWORD, Area
from .cases import Caller, Request

POLICIES = ["p0", "p1", "p2"]
# OpenBao gives the second form when it is asked to wrap an empty list.
NOTHING_THERE = ([], ["unsupported path"])
WRITES = ("PUT", "POST", "PATCH", "DELETE")


@dataclass
class Outcome:
    status: int
    errors: list[str]
    effect: dict

    @property
    def allowed(self) -> bool:
        """Whether the request was authorized and served, even if nothing was there."""
        return self.status < 300 or (self.status == 404 and self.errors in NOTHING_THERE)


class Target:
    def __init__(self, port: int, root_token: str) -> None:
        self.connection = HTTPConnection("127.0.0.1", port, timeout=60)
        self.root_token = root_token
        self.token = ""
        self.caller: Caller | None = None
        self.admin("PUT", "sys/mounts/kv", {"type": "kv"})
        self.admin("PUT", "sys/mounts/kv2", {"type": "kv-v2"})
        await_that("the mount to start", lambda: self.admin("GET", "kv2/config"))
        self.admin("PUT", "sys/mounts/ssh", {"type": "ssh"})
        self.admin("PUT", "ssh/config/ca", {"key_type": "ed25519"})
        for path in ("userpass", "people"):
            self.admin("PUT", f"sys/auth/{path}", {"type": "userpass"})
        for kind in MACHINE_ROLES:
            self.admin("PUT", f"sys/auth/{kind}", {"type": kind})
        self.accessor = self.admin("GET", "sys/auth/people")["data"]["accessor"]
        self.create_identity()
        for area in AREAS.values():
            for name, body in area.baseline.items():
                self.admin("PUT", (area.written_at or area.root) + name, body)
        self.baseline = {area.root: self.state(area) for area in AREAS.values() if area.root}

    def create_identity(self) -> None:
        """User a is entity b, a member of group b, which is a member of group ab."""

        def create(path: str, **body: object) -> str:
            return self.admin("PUT", f"identity/{path}", body)["data"]["id"]

        entity = create("entity/name/b", metadata={"k": "admin"})
        alias = {"mount_accessor": self.accessor, "custom_metadata": {"k": "prod"}}
        create("entity-alias", name="a", canonical_id=entity, **alias)
        group = create("group/name/b", member_entity_ids=entity, metadata={"k": "new"})
        create("group/name/ab", member_group_ids=group)

    def send(self, method: str, path: str, body: dict | None, headers: dict) -> tuple[int, dict]:
        data = json.dumps(body).encode() if method in ("PUT", "POST", "PATCH") else None
        self.connection.request(method, f"/v1/{path}", data, headers)
        response = self.connection.getresponse()
        text = re.sub(rb'_time":"[^"]+', b'_time":"set', response.read())
        return response.status, json.loads(text) if text.startswith(b"{") else {}

    def admin(self, method: str, path: str, body: dict | None = None) -> dict:
        path = quote(path).replace("/./", "/%2E/").replace("//", "/%2F")
        status, reply = self.send(method, path, body, {"X-Vault-Token": self.root_token})
        assert status < 300 or reply.get("errors") == [], (method, path, body, status, reply)
        return reply

    def become(self, caller: Caller) -> None:
        if self.caller and self.caller.kind != "batch":
            self.admin("PUT", "auth/token/revoke", {"token": self.token})
        self.caller = caller
        fields = {"policies": POLICIES, "no_default_policy": not caller.has_default}
        if caller.kind in ("login", "member"):
            holders = ("entity/name/b", "group/name/b", "group/name/ab")
            for holder, policy in zip(holders, POLICIES, strict=True):
                held = policy if caller.kind == "member" else "none"
                self.admin("PUT", f"identity/{holder}", {"policies": held})
            if caller.kind == "member":
                fields["policies"] = ["none"]
            user = {f"token_{name}": value for name, value in fields.items()}
            self.admin("PUT", "auth/people/users/a", {**user, "password_hash": HASH})
            reply = self.admin("PUT", "auth/people/login/a", {"password": PASSWORD})
        else:
            reply = self.admin("PUT", "auth/token/create", {**fields, "type": caller.kind})
        self.token = reply["auth"]["client_token"]
        if caller.kind != "batch":
            self.set_policies(['path "cubbyhole/a" { policy = "write" }', "", ""])
            written = self.send("PUT", "cubbyhole/a", {"v": "a"}, {"X-Vault-Token": self.token})
            assert written[0] == 204, written
        rules = ([str(rule) for rule in caller.rules if rule.policy == n] for n in range(3))
        self.set_policies(["".join(texts) for texts in rules])

    def set_policies(self, texts: list[str]) -> None:
        for name, text in zip(POLICIES, texts, strict=True):
            policy = "# generated\n" + text.replace("ACCESSOR", self.accessor)
            self.admin("PUT", f"sys/policies/acl/{name}", {"policy": policy})

    def run(self, caller: Caller, request: Request) -> Outcome:
        if caller != self.caller:
            self.become(caller)
        headers = {"X-Vault-Token": self.token, "X-Vault-Wrap-TTL": request.wrap_ttl}
        if request.method == "PATCH":
            headers["Content-Type"] = "application/merge-patch+json"
        path = f"{request.path}?{request.query}"
        status, reply = self.send(request.method, path, request.body, headers)
        effect = disclosed(request, reply)
        if request.method in WRITES and status < 300:
            if request.area == "cubbyhole":
                self.become(caller)
            elif request.area == "kv" and "//" in unquote(request.path):
                # OpenBao cannot list such a key, so `undo` would not find it.
                self.admin("DELETE", unquote(request.path))
                effect["changed"] = self.undo(AREAS["kv"])
            elif AREAS[request.area].root:
                effect["changed"] = self.undo(AREAS[request.area])
                if request.area == "approle":
                    # Secret IDs are not part of the compared state, and go with their role.
                    role = "auth/approle/role/admin"
                    self.admin("DELETE", role)
                    self.admin("PUT", role, AREAS["approle"].baseline["admin"])
                if request.area == "auth methods":
                    effect["mounts"] = self.undo(AREAS["mounts"])
        return Outcome(status, reply.get("errors", ["no body"] if status > 299 else []), effect)

    def state(self, area: Area) -> dict[str, dict]:
        if area.root in ("sys/mounts/", "sys/auth/"):
            mounts = self.admin("GET", area.root[:-1])["data"]
            objects = {name[:-1]: mount for name, mount in mounts.items()}
        else:
            names = [name for name in self.names(area.root) if name not in area.ignored]
            if area.root.endswith("/users/"):
                # A write to users/ADMIN/password leaves OpenBao an entry that it cannot delete.
                names = [name for name in names if name == name.lower()]
            objects = {name: self.admin("GET", area.root + name).get("data", {}) for name in names}
        return {
            name: {key: data.get(key) for key in area.fields or data}
            for name, data in objects.items()
            if name not in area.ignored
        }

    def names(self, folder: str) -> list[str]:
        names = []
        for key in self.admin("LIST", folder).get("data", {}).get("keys", []):
            is_folder = key[-1] == "/" and not folder.startswith("identity/")
            names += [key + name for name in self.names(folder + key)] if is_folder else [key]
        return names

    def undo(self, area: Area) -> dict:
        """Restores the area's baseline and returns what had changed."""
        before, after = self.baseline[area.root], self.state(area)
        changed = {n: after.get(n) for n in before | after if before.get(n) != after.get(n)}
        for name in changed:
            self.admin("DELETE", area.root + name)
        for name in changed:
            if name in area.baseline:
                self.admin("PUT", (area.written_at or area.root) + name, area.baseline[name])
        return changed


def disclosed(request: Request, reply: dict) -> dict:
    """The parts of a reply that do not vary between servers."""
    auth, data = reply.get("auth") or {}, reply.get("data") or {}
    effect = {key: auth[key] for key in ("policies", "orphan", "token_type") if key in auth}
    if request.method == "SCAN" or request.query == "scan=true":
        # Only Holdfast sorts a scan.
        data.get("keys", []).sort()
    if request.area in ("kv", "kv2", "cubbyhole") or request.path == "sys/capabilities-self":
        effect["data"] = data
    else:
        effect["data"] = {key: data[key] for key in AREAS[request.area].fields if key in data}
    # OpenBao also wraps an empty list, and the servers attach different warnings to writes.
    is_comparable = request.method == "GET" and request.query not in ("list=true", "scan=true")
    # Only OpenBao wraps a public key, which is not JSON and needs no token.
    is_comparable &= not unquote(request.path).endswith("/public_key")
    return {**effect, "wrapped": is_comparable and bool(reply.get("wrap_info"))}
