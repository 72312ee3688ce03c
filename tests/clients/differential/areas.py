"""The routes under test, grouped by the state that they can change."""

from dataclasses import dataclass, field

PASSWORD = "test"
# bcrypt at the lowest cost that OpenBao accepts.
HASH = "$2a$05$abcdefghijklmnopqrstuuMceFj4VbmHOj8C7PetMxzZkwre/z.Ri"
POLICY = 'path "x" { capabilities = ["read"] }'
SECRETS = [{"v": value} for value in ("x", "xy", "y", "1", 1, True, None, ["x"])]
SECRETS += [{"V": "x"}, {"w": "x"}, {"v": "x", "w": "y"}, {}]
# The fields that a role of each auth method needs.
MACHINE_ROLES = {
    "approle": {},
    "jwt": {"role_type": "jwt", "user_claim": "sub", "bound_subject": "a"},
    "kubernetes": {"bound_service_account_names": "a", "bound_service_account_namespaces": "a"},
}
SSH_ROLE = {"key_type": "ca", "allow_user_certificates": True}
SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDKGM1lJC3W+gP6qvHZtWtg0P2kmzosQxZTSMvJfRdRj"
BELOW_APPROLE = """role-id policies token-ttl secret-id secret-id/lookup secret-id/destroy
    secret-id-accessor/lookup custom-secret-id"""


@dataclass
class Area:
    paths: list[str]
    bodies: list[dict]
    # Where its objects are listed, what exists before a request, and the fields to compare
    # afterwards (all of them if empty).
    root: str = ""
    baseline: dict[str, dict] = field(default_factory=dict)
    fields: tuple[str, ...] = ()
    # Objects that belong to the server or the test.
    ignored: tuple[str, ...] = ()
    # Where the baseline is written, if not at `root`.
    written_at: str = ""


def below(prefixes: str, names: str) -> list[str]:
    return [f"{p}/{n}".removesuffix("/.") for p in prefixes.split() for n in names.split()]


AREAS = {
    "kv": Area(
        below("kv", ". a b ab a/a a/b a/b/c"),
        SECRETS,
        "kv/",
        {name: {"v": name} for name in ("a", "ab", "a/b", "a/b/c")},
    ),
    "kv2": Area(
        below("kv2/data kv2/metadata", ". a b ab a/a a/b")
        + below("kv2/delete kv2/undelete kv2/destroy kv2/subkeys kv2/detailed-metadata", "a a/b"),
        [
            {"data": {"v": "x"}, "versions": [1], "max_versions": 2},
            {"data": {"v": None}, "options": {"cas": 1}, "versions": "1", "v": "x"},
            {"data": {}, "options": {"cas": 0}, "custom_metadata": {"v": "x"}},
        ],
        "kv2/metadata/",
        {name: {"data": {"v": name}} for name in ("a", "ab", "a/b")},
        ("current_version", "versions", "max_versions", "custom_metadata"),
        written_at="kv2/data/",
    ),
    "cubbyhole": Area(below("cubbyhole", ". a b a/b"), SECRETS),
    "policies": Area(
        below("sys/policies/acl sys/policy", ". admin new team team/a"),
        [{"policy": POLICY + " # changed"}, {"policy": POLICY + " /* open"}, {}],
        "sys/policies/acl/",
        {"admin": {"policy": POLICY}, "team/a": {"policy": POLICY}},
        ("policy",),
        ("default", "root", "p0", "p1", "p2"),
    ),
    "users": Area(
        below("auth/userpass/users", ". admin new admin/password admin/policies"),
        [{"password_hash": HASH, "token_policies": "x"}, {"token_policies": ["y"], "v": "x"}],
        "auth/userpass/users/",
        {"admin": {"password_hash": HASH, "token_policies": "admin"}},
        ("token_policies",),
    ),
    "roles": Area(
        below("auth/token/roles", ". admin new"),
        [{"orphan": True}, {"allowed_policies": "x", "v": "x"}],
        "auth/token/roles/",
        {"admin": {"allowed_policies": "admin"}},
        ("orphan", "allowed_policies"),
    ),
    **{
        kind: Area(
            below(f"auth/{kind}", "role role/admin role/new config login tidy/secret-id")
            + below(f"auth/{kind}/role/admin", BELOW_APPROLE if kind == "approle" else "."),
            [role | {"token_policies": "x"}, role | {"token_ttl": "9", "secret_id": "x"}, {}],
            f"auth/{kind}/role/",
            {"admin": role | {"token_policies": "admin"}},
            ("token_policies", "token_ttl"),
        )
        for kind, role in MACHINE_ROLES.items()
    },
    "ssh": Area(
        below("ssh", "roles roles/admin roles/new roles/a@b sign/admin sign/new issue/admin")
        + below("ssh", "public_key issuers issuer/default/public_key"),
        [
            SSH_ROLE | {"allowed_users": "x"},
            {"key_type": "ed25519", "valid_principals": "admin"},
            {"key_type": "ed25519", "public_key": SSH_KEY, "valid_principals": "x"},
            {"key_type": "ed25519", "public_key": SSH_KEY, "valid_principals": "admin"},
        ],
        "ssh/roles/",
        {"admin": SSH_ROLE | {"allowed_users": "admin"}},
        ("allowed_users",),
    ),
    "mounts": Area(
        below("sys/mounts", ". prod prod/tune new"),
        [{"type": "kv"}, {"description": "x"}],
        "sys/mounts/",
        {"prod": {"type": "kv"}},
        ("type", "description"),
        ("sys", "identity", "cubbyhole", "kv", "ssh"),
    ),
    "auth methods": Area(
        below("sys/auth sys/mounts/auth", "prod prod/tune new") + ["sys/auth"],
        [{"type": "userpass"}, {"description": "x"}],
        "sys/auth/",
        {"prod": {"type": "userpass"}},
        ("type", "description"),
        ("token", "userpass", "people", *MACHINE_ROLES),
    ),
    "quotas": Area(
        below("sys/quotas/rate-limit", ". admin new"),
        [{"rate": 2_000_000, "path": "kv/unused"}, {"rate": 1, "path": "absent"}, {}],
        "sys/quotas/rate-limit/",
        {"admin": {"rate": 1_000_000, "path": "kv/other"}},
        ("rate", "path", "interval"),
    ),
    "controls": Area(
        below("sys", "audit audit/a audit-hash/a config/cors quotas/config")
        + below("sys/config/auditing/request-headers", ". a")
        + below("sys/locked-users", ". a/unlock/b"),
        [{"input": "x", "allowed_origins": "*"}],
    ),
    "tokens": Area(
        below("auth/token", "create create-orphan create/admin lookup-self lookup renew-self")
        + below("auth/token", "revoke revoke-orphan revoke-accessor lookup-accessor"),
        [
            {"ttl": "10s"} | body
            for body in (
                {},
                {"policies": ["p0"]},
                {"policies": ["ADMIN "]},
                {"policies": ["root"]},
                {"policies": ["response-wrapping"]},
                {"policies": ["default"]},
                {"no_parent": True},
                {"period": "10s"},
                {"type": "batch", "no_default_policy": True},
                {"token": "unknown", "accessor": "unknown"},
            )
        ],
    ),
    **{
        kind: Area(
            below(f"identity/{kind}", ". name name/admin name/Boss name/new name/a/b id id/x")
            + below("identity", f"lookup/{kind} {kind}-alias {kind}-alias/id {kind}-alias/id/x"),
            [
                {"name": "admin", "policies": "X,y"},
                {"name": "new", "metadata": {"v": "x"}},
                {"name": "Boss", "policies": ["root"]},
            ],
            f"identity/{kind}/name/",
            {"admin": {"policies": "admin"}, "Boss": {"policies": "boss"}},
            ("policies", "metadata"),
            ("b", "ab"),
        )
        for kind in ("entity", "group")
    },
    "system": Area(
        below("sys", "capabilities-self key-status ha-status tools/hash tools/random remount")
        + below("sys/leases", "lookup lookup/auth renew revoke revoke-prefix/x revoke-force/x")
        + below("sys/internal/ui", "mounts/kv mounts/kv/a resultant-acl")
        + below("sys/storage/raft", "configuration autopilot/state")
        + ["sys/wrapping/wrap", "sys/wrapping/rewrap", "auth/token/accessors"],
        [{"input": "eA==", "lease_id": "x", "paths": ["kv/a", "kv/a/", "sys/leases/lookup/"]}],
    ),
}
