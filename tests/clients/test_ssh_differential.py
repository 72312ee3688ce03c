"""Random SSH roles and requests on both servers. `make differential` runs more seeds."""

import base64
import os
import random
import re
from collections import Counter

import pytest
from sessions import Session, root_of
from sshd import Wire, blob, content, new_key, user_of
from test_pki import some

pytestmark = pytest.mark.beyond_openbao("it is the other side of the comparison")
SEEDS = range(*map(int, os.environ.get("DIFFERENTIAL_SEEDS", "0..30").split("..")))
LOGIN, TEAMS, GLOB, ABSENT = (
    "{{identity.entity.metadata." + name + "}}" for name in ("login", "teams", "glob", "absent")
)
METADATA = {"login": "alice", "teams": "bob,example.org", "glob": "*"}
FLAGS = """allowed_users_template default_user_template allowed_domains_template allow_bare_domains
    allow_subdomains allow_commas_in_identity_templates allow_empty_principals allow_user_key_ids
    default_extensions_template allow_user_certificates allow_host_certificates
    allow_wildcards_in_identity_templates"""
TEMPLATES = [LOGIN, f"{LOGIN},bob", f"{LOGIN}.example.com", TEAMS, f"alice,{ABSENT}"]
TEMPLATES += [GLOB, f"alice,a{GLOB},example.com"]
BASE = {
    "key_type": "ca",
    "allow_user_certificates": True,
    "allow_host_certificates": True,
    "allow_subdomains": True,
    "allowed_users": "alice,bob",
    "allowed_domains": "example.com",
    "default_user": "alice",
    "allowed_users_template": True,
    "default_user_template": True,
    "allowed_domains_template": True,
}
ROLE = {name: [True, True, False] for name in FLAGS.split()} | {
    "allowed_users": ["*", "", " alice , bob,", "Alice", "a*", "*,alice", " *", *TEMPLATES],
    "default_user": ["", "bob,alice", "root", *TEMPLATES],
    "allowed_domains": ["*", "", "Example.com, example.org", "*.example.com", *TEMPLATES],
    "ttl": ["10m", 7200, "", "9000h"],
    "max_ttl": ["1h", "3h", "9000h", 0],
    "not_before_duration": [0, "5m", 1],
    "allowed_critical_options": ["force-command", "source-address, force-command", "*"],
    "default_critical_options": [{"force-command": "ls"}, {"verify-required": "", "a": LOGIN}],
    "allowed_extensions": ["*", "permit-pty", "permit-pty,a@b", "permit-pty, a@b", "*,a@b"],
    "default_extensions": [{"permit-pty": ""}, *({"a@b": it, "Z": "1"} for it in TEMPLATES)],
    "key_id_format": ["{{role_name}}/{{public_key_hash}}", "{{token_display_name}}{{other}}", "a"],
}
RARELY = {
    "issuer_ref": ["rsa", "rsa", "ec", "default", "missing"],
    "algorithm_signer": ["default", "rsa-sha2-256", "rsa-sha2-512", "ssh-rsa", "", "md5"],
    "allowed_user_key_lengths": [
        {"rsa": 2048},
        {"ssh-rsa": [1024, 4096], "ed25519": 0},
        {"rsa": "2048,3072", "ec": 256},
        {"ecdsa": [384, 521], "ssh-ed25519": 256},
        {"ecdsa-sha2-nistp256": 0, "ec": 0},
        {"ed25519": []},
        {"sk-ssh-ed25519@openssh.com": 0},
    ],
}
USERS = ["alice", "bob", "bob, alice,bob", "Alice", "root", "", ",", "*", "a*", LOGIN, "alice bob"]
HOSTS = """a.example.com b.a.example.com,a.example.com example.com alice.example.com example.org
    a.example.org aexample.com .example.com *.example.com a.Example.com a.example.com. a.alice"""
REQUEST = {
    "ttl": ["5m", 3600, "2h", "800h", "99999h", "soon", -1],
    "key_id": ["laptop", "", "{{role_name}}", "a\nb ü"],
    "cert_type": ["user", "Host", ""],
    "critical_options": [
        {},
        {"force-command": "id"},
        {"source-address": "::1", "force-command": ""},
        {"*": "a"},
    ],
    "extensions": [{}, {"permit-pty": ""}, {"a@b": LOGIN, "permit-pty": ""}, {"n": 1, "b": True}],
}
# Generating a key of 4,096 bits, the default for RSA, takes seconds.
NEW_KEYS = [("ed25519", 0), ("ed25519", 256), ("ec", 0), ("ec", 256), ("ec", 384), ("ec", 521)] * 3
NEW_KEYS += [("rsa", 2048), ("ec", 224), ("dsa", 0), ("", 0)]


def with_security_key(line):
    """The same public key, as a FIDO authenticator would have made it."""
    wire = Wire(blob(line))
    name = b"sk-" + wire.string() + b"@openssh.com"
    encoded = len(name).to_bytes(4, "big") + name + wire.read() + b"\0\0\0\4ssh:"
    return f"{name.decode()} {base64.b64encode(encoded).decode()}"


def make_keys(folder):
    """Returns the issuers' key pairs by name, and the public keys that requests send."""
    sizes = {"ed25519": 256, "rsa": 2048, "ec": 256, "rsa-1024": 1024, "ec-384": 384, "ec-521": 521}
    public = {
        name: new_key(folder / name, "-t", name.split("-")[0].replace("ec", "ecdsa"), "-b", bits)
        for name, bits in sizes.items()
    }
    issuers = {
        name: {"public_key": public[name], "private_key": (folder / name).read_text()}
        for name in ("ed25519", "rsa", "ec")
    }
    sent = [*public.values(), *(with_security_key(public[it]) for it in ("ed25519", "ec"))]
    return issuers, sent * 3 + [public["ec"].split()[1], public["rsa"][:99], ""]


def prepare(root, issuers):
    """Returns the sessions of a token without an entity and of a user."""
    root.put("sys/mounts/ssh", type="ssh", config={"default_lease_ttl": "90m"})
    for name, pair in issuers.items():
        root.put(f"ssh/issuers/import/{name}", **pair, set_default=name == "ed25519")
    plain = root.put("auth/token/create", display_name="ci")["client_token"]
    return Session(root.node, plain), user_of(root, "ssh", **METADATA)


def random_request(rng, public_keys):
    body = some(rng, REQUEST, 0.1)
    if rng.random() < 0.3:
        body |= {"cert_type": "host"} | some(rng, {"valid_principals": HOSTS.split()}, 0.9)
    else:
        body |= some(rng, {"valid_principals": USERS if rng.random() < 0.6 else USERS[:3]}, 0.6)
    if rng.random() < 0.8:
        return "ssh/sign/r", body | {"public_key": rng.choice(public_keys)}
    key_type, bits = rng.choice(NEW_KEYS)
    return "ssh/issue/r", body | {"key_type": key_type, "key_bits": bits}


def comparable(answer):
    """What a certificate asserts, without what is random."""
    signed = answer.json()["data"]
    found = content(signed)
    assert found.pop("serial") == int(signed["serial_number"], 16)
    found["seconds"] = found.pop("valid_before") - found.pop("valid_after")
    if "private_key" in signed:
        found["key"] = signed["private_key_type"], signed["private_key"].splitlines()[0]
        found["key_id"] = re.sub("[0-9a-f]{64}", "HASH", found["key_id"])
    return found | {"fields": sorted(signed)}


def is_stricter(role, theirs, has_entity):
    """Whether Holdfast refuses on purpose what OpenBao has signed."""
    found = content(theirs.json()["data"])
    if not found["principals"] and not role["allow_empty_principals"]:
        return True
    list_name = "allowed_domains" if found["type"] == 2 else "allowed_users"
    is_template = role[f"{list_name}_template"] or role["default_user_template"]
    return is_template and not has_entity and "{{" in "".join(found["principals"])


def difference(role, has_entity, ours, theirs):
    if not ours.ok:
        if theirs.ok and not is_stricter(role, theirs, has_entity):
            return f"only OpenBao signs: {ours.text}"
        return ours.status_code != 400 and f"status {ours.status_code}: {ours.text}"
    if not theirs.ok:
        return f"only Holdfast signs: {theirs.text}"
    ours, theirs = comparable(ours), comparable(theirs)
    if theirs["signature"] == "ssh-rsa":
        theirs["signature"] = "rsa-sha2-256"
    # OpenBao reads the clock for the start and again for the end.
    if abs(ours["seconds"] - theirs["seconds"]) <= 1:
        theirs["seconds"] = ours["seconds"]
    return {name: (ours[name], theirs[name]) for name in ours if ours[name] != theirs[name]}


def test_random_roles_sign_nothing_that_openbao_refuses(fresh_cluster, tmp_path):
    issuers, public_keys = make_keys(tmp_path)
    roots = [root_of(fresh_cluster(1, kind=kind)) for kind in ("holdfast", "openbao")]
    callers = [prepare(root, issuers) for root in roots]
    counts, differences = Counter(), {}
    for seed in SEEDS:
        rng = random.Random(seed)
        role = BASE | some(rng, ROLE, rng.choice([0.15, 0.4])) | some(rng, RARELY, 0.15)
        ours, theirs = (root.send("PUT", "ssh/roles/r", role) for root in roots)
        assert ours.ok == theirs.ok, (seed, role, ours.text, theirs.text)
        if not ours.ok:
            continue
        ours, shown = (root.get("ssh/roles/r") for root in roots)
        # OpenBao shows an empty list of sizes as null.
        lengths = shown["allowed_user_key_lengths"]
        lengths.update({name: sizes or [] for name, sizes in lengths.items()})
        assert ours == shown | {"record_certificates": False}, (seed, role)
        for _ in range(25):
            (route, body), has_entity = random_request(rng, public_keys), rng.random() < 0.7
            ours, theirs = (it[has_entity].send("PUT", route, body) for it in callers)
            counts[ours.ok, theirs.ok] += 1
            if found := difference(shown, has_entity, ours, theirs):
                context = f"seed {seed}, entity {has_entity}: {found}\n{route} {body}\n{role}"
                differences[str(found)[:60]] = context
    print(counts)
    assert not differences, "\n\n".join(differences.values())
    assert min(counts[True, True], counts[False, False]) > counts.total() / 10
