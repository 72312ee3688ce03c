"""Operating DR replication between test clusters."""

import base64

from waiting import await_that

DR = "sys/replication/dr/"
DISABLED = "path disabled in replication DR secondary mode"


def post(cluster, path, expect=(200, 204), **body):
    """Through the last node, which is usually a standby."""
    answer = cluster.living[-1].request("POST", path, cluster.root_token, json=body)
    assert answer.status_code in expect, f"{path}: {answer.status_code} {answer.text}"
    return answer.json() if answer.content else None


def refusal(cluster, path, code=400, **body):
    return " ".join(post(cluster, path, (code,), **body)["errors"])


def read(cluster, path):
    return cluster.living[-1].read(path, cluster.root_token)


def status(cluster):
    return cluster.living[-1].read(DR + "status", None)


def leader(cluster):
    def find():
        return [n for n in cluster.living if n.request("GET", "sys/leader").json().get("is_self")]

    return await_that("a leader", find)[0]


def activation(primary, name="west", **body):
    return post(primary, DR + "primary/secondary-token", id=name, **body)["wrap_info"]["token"]


def await_sync(primary, secondary):
    """Returns the secondary's status once it holds everything."""

    def synced():
        ours, theirs = status(primary), status(secondary)
        assert theirs["state"] == "stream-wals", theirs
        assert theirs["last_remote_wal"] == ours["last_wal"], (ours, theirs)
        assert theirs["merkle_root"] == ours["merkle_root"], (ours, theirs)
        return theirs

    found = await_that("the secondary to catch up", synced)
    assert found["digest_mismatches"] == 0
    return found


def batch_token(primary, path="sys/replication/dr/secondary/*"):
    post(primary, "sys/policy/dr", policy=f'path "{path}" {{ capabilities = ["update"] }}')
    created = post(primary, "auth/token/create-orphan", type="batch", policies=["dr"])
    return created["auth"]["client_token"]


def replicate(primary, secondary):
    """Returns a batch operation token."""
    token = batch_token(primary)
    post(primary, DR + "primary/enable")
    post(secondary, DR + "secondary/enable", token=activation(primary))
    await_sync(primary, secondary)
    secondary.root_token, secondary.keys = primary.root_token, primary.keys
    return token


def token_from_shares(secondary, keys):
    path = DR + "secondary/generate-operation-token/"
    attempt = post(secondary, path + "attempt")
    for key in keys:
        progress = post(secondary, path + "update", key=key, nonce=attempt["nonce"])
    masked = base64.b64decode(progress["encoded_token"] + "==")
    return bytes(a ^ b for a, b in zip(masked, attempt["otp"].encode(), strict=True)).decode()


def restart(node, keys):
    node.kill()
    node.start()
    for key in keys:
        node.request("PUT", "sys/unseal", json={"key": key}).raise_for_status()
    await_that(f"{node.name} to unseal", lambda: not node.seal_status()["sealed"])


def with_seal(node, seals):
    node.config.write_text(node.config.read_text().split('seal "')[0] + seals)
    return node


def form(cluster, seal="", shares=3):
    """Initializes one node with `shares` key shares, all required; Shamir without `seal`."""
    if seal:
        with_seal(cluster.nodes[0], seal).start()
        made = post(cluster, "sys/init", recovery_shares=shares, recovery_threshold=shares)
        cluster.root_token, cluster.keys = made["root_token"], made.get("recovery_keys_base64")
    else:
        cluster.form(shares, shares)
    cluster.mount_kv()
    return cluster


def rekey(cluster):
    """Replaces the unseal or recovery keys by two new ones."""
    is_auto = cluster.living[-1].seal_status()["recovery_seal"]
    path = "sys/rotate/recovery/" if is_auto else "sys/rotate/root/"
    done = begun = post(cluster, path + "init", secret_shares=2, secret_threshold=2)["data"]
    for key in (cluster.keys or [])[: begun.get("required", 0)]:
        done = post(cluster, path + "update", key=key, nonce=begun["nonce"])["data"]
    cluster.keys = done["keys_base64"]


def accepts(cluster, keys):
    """Whether the key shares authorize a root token."""
    path = "sys/generate-root-token/"
    attempt = post(cluster, path + "attempt")["data"]
    for key in keys[: attempt["required"]]:
        done = post(cluster, path + "update", (200, 400), key=key, nonce=attempt["nonce"])
    cluster.living[-1].request("DELETE", path + "attempt", cluster.root_token)
    return done.get("data", {}).get("complete", False)


def save(cluster):
    answer = leader(cluster).request("GET", "sys/storage/raft/snapshot", cluster.root_token)
    assert answer.status_code == 200, answer.text
    return answer.content


def restore(cluster, archive, force=False):
    path = "sys/storage/raft/snapshot" + "-force" * force
    answer = leader(cluster).request("POST", path, cluster.root_token, data=archive)
    assert answer.status_code == 204, answer.text
