"""What `preserve_external` reports as kept hides no loss."""

import pytest
from outside import CREATE, named, send
from replicas import post, read, save

pytestmark = pytest.mark.beyond_openbao("a restore there is always exact, and silent")
STATUS = "sys/storage/raft/restore/status"


def test_transit_key_that_a_client_created_again_comes_back_under_another_name(world):
    cluster, (_, old) = world.cluster, world.encrypt()
    taken = world.encrypt("transit/encrypt/app-restored")
    snapshot = save(cluster)
    post(cluster, "transit/keys/app/config", deletion_allowed=True)
    cluster.nodes[0].request("DELETE", "transit/keys/app", cluster.root_token)
    new = world.encrypt()
    for _ in range(2):
        send(cluster, snapshot, preserve_external=True)
        assert world.decrypts("transit/encrypt/app-restored-2", old)
        assert world.decrypts(*new) and world.decrypts(*taken)
        (item,) = read(cluster, STATUS)["external"]
        assert item["name"] == "transit/keys/app" and '"app-restored-2"' in item["effect"]
    assert len(read(cluster, "transit/keys?list=true")["keys"]) == 3
    post(cluster, "transit/keys/app-restored-2/rotate")
    assert world.decrypts("transit/encrypt/app-restored-2", old) and world.decrypts(*new)


def test_raised_min_decryption_version_stays(world):
    cluster, retired = world.cluster, world.encrypt()
    post(cluster, "transit/keys/app/rotate")
    post(cluster, "transit/keys/app/config", min_encryption_version=1)
    snapshot, current = save(cluster), world.encrypt()
    post(cluster, "transit/keys/app/config", min_decryption_version=2, min_encryption_version=2)
    listed = send(cluster, snapshot, 200, dry_run=True)["external"]
    assert named(listed) == {("transit minimum version", "transit/keys/app")}
    send(cluster, snapshot, preserve_external=True)
    assert world.decrypts(*current) and not world.decrypts(*retired)
    post(cluster, "transit/keys/app/config", min_decryption_version=1)
    assert world.decrypts(*retired)


def test_key_of_a_pending_csr_stays(world):
    cluster = world.cluster
    post(cluster, "sys/mounts/older", type="pki")
    snapshot = save(cluster)
    post(cluster, "sys/mounts/newer", type="pki")
    body = {"common_name": "Intermediate", "key_type": "ec"}
    requests = {
        mount: post(cluster, f"{mount}/intermediate/generate/internal", **body)["data"]
        for mount in ("older", "newer")
    }
    keys = {("pending key", f"{mount}/key/{it['key_id']}") for mount, it in requests.items()}
    assert named(send(cluster, snapshot, 200, dry_run=True)["external"]) == keys
    send(cluster, snapshot, preserve_external=True)
    for mount, request in requests.items():
        signed = post(cluster, "pki/root/sign-intermediate", csr=request["csr"], ttl="9h")["data"]
        post(cluster, f"{mount}/intermediate/set-signed", certificate=signed["certificate"])
        post(cluster, f"{mount}/roles/web", allow_any_name=True, key_type="ec", ttl="1h")
        post(cluster, f"{mount}/issue/web", common_name="a.example")


def test_password_policies_of_a_kept_mount_stay(world):
    def policy(name, length):
        rules = f'length = {length}\nrule "charset" {{ charset = "abcdefgh" }}'
        post(cluster, f"sys/policies/password/{name}", policy=rules)

    cluster = world.cluster
    policy("changed", 21)
    snapshot = save(cluster)
    for name, length in (("changed", 22), ("main", 23), ("role", 24), ("unused", 25)):
        policy(name, length)
    post(cluster, "sys/mounts/later", type="database")
    url = f"postgres://{world.admin}:first-password@{world.address}"
    connection = {"plugin_name": "postgresql-database-plugin", "connection_url": url}
    post(cluster, "later/config/main", allowed_roles="*", password_policy="main", **connection)
    for name in ("main", "role", "changed"):
        own = {} if name == "main" else {"credential_config": {"password_policy": name}}
        post(cluster, f"later/roles/{name}", db_name="main", creation_statements=[CREATE], **own)
    send(cluster, snapshot, preserve_external=True)
    for name, length in (("changed", 21), ("main", 23), ("role", 24)):
        assert len(read(cluster, f"later/creds/{name}")["password"]) == length
    assert "unused" not in read(cluster, "sys/policies/password?list=true")["keys"]
    status = read(cluster, STATUS)
    assert named(status["external"]) == {("password policy", "sys/policies/password/changed")}
    assert ("password policy", "sys/policies/password/main") in named(status["preserved"])


def test_refusal_that_advises_a_move_says_that_it_drops_accounts(world):
    cluster, snapshot = world.cluster, save(world.cluster)
    cluster.nodes[0].request("DELETE", "sys/mounts/transit", cluster.root_token)
    post(cluster, "sys/remount", **{"from": "database", "to": "transit"})
    account = read(cluster, "transit/creds/r")
    refusal = send(cluster, snapshot, 400, preserve_external=True)
    assert "secrets move" in refusal and "drops their database accounts" in refusal
    assert world.database.admits(account["username"], account["password"])
