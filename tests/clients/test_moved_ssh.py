"""SSH mounts move from OpenBao, or IMPORT_SOURCE, and back."""

import pytest
from sessions import mount, restore, root_of
from sshd import ROLE, authority, blob, content, krl, new_key, recording, serving, verdicts
from test_moved_engines import SOURCE
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("is the other side here")

KEYS = [{"key_type": "ssh-rsa", "key_bits": 2048}, {"key_type": "ec"}, {"key_type": "ed25519"}]
NARROW = ROLE | {
    "allowed_users": "alice",
    "default_user": "alice",
    "default_extensions": {"permit-pty": ""},
    "allowed_user_key_lengths": {"ed25519": 0, "rsa": [3072, 4096]},
    "not_before_duration": "2m",
    "max_ttl": "2h",
}


def move(source, fresh_cluster, kind):
    target = fresh_cluster(1, formed=False, kind=kind).form(1, 1)
    query = "?format=vault" * (kind == "vault")
    archive = root_of(source).send("GET", f"sys/storage/raft/snapshot{query}").content
    source.stop_all()
    root = restore(target, archive, source.keys, source.root_token)
    await_that("the mounts", lambda: root.get("sys/mounts"))
    return target, root


def narrow_mounts(root):
    """A mount for each type of key. Returns their public keys by path."""
    mounts = dict(authority(root, **key) for key in KEYS)
    for path in mounts:
        root.put(f"{path}/roles/narrow", **NARROW)
    return mounts


def check(root, mounts, sshd, key):
    """Each mount signs with its key, and its role means what it did."""
    body = {"public_key": key.with_suffix(".pub").read_text()}
    for path, public_key in mounts.items():
        route = f"{path}/sign/narrow"
        assert blob(root.get(f"{path}/config/ca")["public_key"]) == blob(public_key)
        signed = root.put(route, **body)
        sshd.trust(public_key)
        assert sshd.login(key, signed) == "admitted"
        found = content(signed)
        assert found["valid_before"] - found["valid_after"] == pytest.approx(3720, abs=1)
        assert found["extensions"] == [("permit-pty", None)]
        small = {"public_key": next(iter(mounts.values()))}
        for change in ({"valid_principals": "bob"}, {"ttl": "3h"}, small):
            assert root.status("PUT", route, body | change) == 400, change


def replace_key(root, mounts):
    """Gives the last mount a new key, in the only way that Vault has."""
    path = list(mounts)[-1]
    root.ok("DELETE", f"{path}/config/ca")
    mounts[path] = root.put(f"{path}/config/ca", key_type="ed25519")["public_key"]


def test_mounts_sign_with_the_same_keys_and_keep_revocations(fresh_cluster, tmp_path):
    cluster, key = fresh_cluster(1, formed=False, kind=SOURCE).form(1, 1), tmp_path / "id"
    root, body = root_of(cluster), {"public_key": new_key(key)}
    mounts, otp = narrow_mounts(root), mount(root, "ssh")
    root.put(f"{otp}/roles/old", key_type="otp", default_user="alice", cidr_list="127.0.0.0/8")
    path = next(iter(mounts))
    signed = [root.put(f"{path}/sign/any", **body)]

    with serving() as sshd:
        cluster, root = move(cluster, fresh_cluster, "holdfast")
        listed = root.get("sys/storage/raft/restore/status")["unsupported"]
        (reported,) = (it for it in listed if "ssh" in str(it))
        assert f"{otp}/roles/old" in str(reported) and "one-time passwords" in str(reported)
        assert root.get(f"{otp}/roles/old")["cidr_list"] == "127.0.0.0/8"
        check(root, mounts, sshd, key)
        replace_key(root, mounts)
        mounts |= narrow_mounts(root)
        recording(root, path)
        signed += [root.put(f"{path}/sign/recorded", **body, key_id=it) for it in "ab"]
        root.put(f"{path}/revoke", signed_key=signed[0]["signed_key"])
        root.put(f"{path}/revoke", key_id="a")

        cluster, root = move(cluster, fresh_cluster, SOURCE)
        check(root, mounts, sshd, key)
        assert root.put(f"{otp}/creds/old", ip="127.0.0.1")["username"] == "alice"
        replace_key(root, mounts)

        cluster, root = move(cluster, fresh_cluster, "holdfast")
        check(root, mounts, sshd, key)
    assert verdicts(krl(root.node, path), signed, tmp_path) == [True, True, False]
    root.put(f"{path}/revoke", key_id="b")
    assert verdicts(krl(root.node, path), signed, tmp_path) == [True, True, True]
    assert root.get(f"{path}/roles/recorded")["record_certificates"]
