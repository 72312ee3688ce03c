"""A restore names the credentials that it brings back, and can keep them ended."""

import concurrent.futures
import threading
import time

import pytest
import replicas
from certificates import Certificate
from conftest import running
from logins import Key
from outside import cli, named, send
from replicas import post, read, save
from servers import Cluster
from test_cert_login import Method
from test_interrupted_restores import PARTS, RESTORE, Restore, fill
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("a restore there is always exact, and silent")
STATUS = "sys/storage/raft/restore/status"


def ask(cluster, method, path, token=None, /, **body):
    return cluster.living[-1].request(method, path, token, json=body or None)


def delete(cluster, path):
    ask(cluster, "DELETE", path, cluster.root_token).raise_for_status()


def create(cluster, parent=None, **body):
    body = {"policies": ["root"], "ttl": "1h"} | body
    return ask(cluster, "POST", "auth/token/create", parent or cluster.root_token, **body).json()[
        "auth"
    ]


def works(cluster, auth):
    return ask(cluster, "GET", "auth/token/lookup-self", auth["client_token"]).ok


def revoke(cluster, auth, how="revoke"):
    post(cluster, f"auth/token/{how}", token=auth["client_token"])


def restore(cluster, snapshot, preserves, undone, secrets=()):
    """Checks that the dry run and the status list exactly `undone`, and none of `secrets`."""
    options = {"preserve_revocations": True} if preserves else {}
    listed, other = ("preserved", "external") if preserves else ("external", "preserved")
    forecast = send(cluster, snapshot, 200, dry_run=True, **options)
    send(cluster, snapshot, **options)
    for report in (forecast, read(cluster, STATUS)):
        assert named(report[listed]) == undone and report[other] == []
        assert not any(secret in str(report) for secret in secrets)


@pytest.mark.parametrize("preserves", [False, True])
def test_tokens(fresh_cluster, preserves):
    cluster = fresh_cluster()
    cluster.mount_kv()
    parent, former, spent = create(cluster), create(cluster), create(cluster, num_uses=1)
    child, orphan = (create(cluster, it["client_token"]) for it in (parent, former))
    batch = create(cluster, parent["client_token"], type="batch", policies=["default"])
    limited, idle, custom = create(cluster, num_uses=2), create(cluster), create(cluster, id="own")
    ask(cluster, "POST", "cubbyhole/a", idle["client_token"], a=1).raise_for_status()
    headers = {"X-Vault-Wrap-TTL": "1h"}
    wrapped = cluster.nodes[0].request(
        "POST", "sys/wrapping/wrap", cluster.root_token, json={"a": 1}, headers=headers
    )
    wrapped = wrapped.json()["wrap_info"]
    post(cluster, "auth/token/roles/gone", orphan=True)
    periodic = create(cluster, period="6s", ttl=None)
    end, snapshot = time.monotonic() + 6, save(cluster)

    post(cluster, "auth/token/renew", token=periodic["client_token"])
    revoke(cluster, parent)
    revoke(cluster, former, "revoke-orphan")
    revoke(cluster, custom)
    create(cluster, id="own", policies=["default"])
    assert works(cluster, spent) and works(cluster, limited)
    assert ask(cluster, "POST", "sys/wrapping/unwrap", wrapped["token"]).ok
    delete(cluster, "auth/token/roles/gone")
    # The restore also takes back a key of the barrier.
    post(cluster, "sys/rotate")
    post(cluster, "kv/later", a=1)
    while time.monotonic() < end:
        post(cluster, "auth/token/renew", token=periodic["client_token"])
        time.sleep(0.5)

    tokens = (parent, child, former, orphan, spent, limited, custom)
    undone = {
        ("live token" if it in (orphan, limited) else "token", it["accessor"]) for it in tokens
    } | {
        ("token renewal", periodic["accessor"]),
        ("wrapping token", wrapped["accessor"]),
        ("auth role", "auth/token/roles/gone"),
    }
    secrets = [it["client_token"] for it in (*tokens[:-1], periodic)] + [wrapped["token"]]
    restore(cluster, snapshot, preserves, undone, secrets)
    assert works(cluster, periodic) == preserves
    for token in (parent, child, batch, former, spent, custom):
        assert works(cluster, token) != preserves
    assert works(cluster, limited) and works(cluster, limited) != preserves
    assert ask(cluster, "POST", "sys/wrapping/unwrap", wrapped["token"]).ok != preserves
    assert ask(cluster, "GET", "auth/token/roles/gone", cluster.root_token).ok != preserves
    assert ask(cluster, "GET", "cubbyhole/a", idle["client_token"]).ok
    cluster.await_everywhere("kv/later", 404)
    if preserves:
        await_that(
            "the revoked tokens to be deleted",
            lambda: not ask(cluster, "LIST", "sys/leases/lookup/sys/", cluster.root_token).ok,
        )
    assert works(cluster, orphan)


@pytest.mark.parametrize("preserves", [False, True])
def test_approle(single, preserves):
    def issue(role, **body):
        made = post(single, f"auth/approle/role/{role}/secret-id", **body)["data"]
        return made | {"role_id": role}

    def logs_in(made):
        body = {name: made[name] for name in ("role_id", "secret_id")}
        return ask(single, "POST", "auth/approle/login", **body).ok

    post(single, "sys/auth/approle", type="approle")
    roles = ("app", "deleted", "renamed", "again")
    for role in roles:
        post(single, f"auth/approle/role/{role}", role_id=role, token_type="batch")
    idle, deleted, renamed, again = map(issue, roles)
    destroyed, spent, limited = (issue("app", num_uses=uses) for uses in (0, 1, 2))
    snapshot = save(single)
    post(single, "auth/approle/role/app/secret-id/destroy", secret_id=destroyed["secret_id"])
    assert logs_in(spent) and logs_in(limited)
    post(single, "auth/approle/role/renamed/role-id", role_id="another")
    for role in ("deleted", "again"):
        delete(single, f"auth/approle/role/{role}")
    post(single, "auth/approle/role/again", role_id="again")

    ended = (destroyed, spent, limited)
    folder = "auth/approle/role/app/secret-id-accessor/"
    undone = {("secret ID", folder + it["secret_id_accessor"]) for it in ended}
    undone |= {("auth role", f"auth/approle/role/{role}") for role in roles[1:]}
    restore(single, snapshot, preserves, undone, [it["secret_id"] for it in ended])
    for made in (destroyed, spent, deleted, renamed, again):
        assert logs_in(made) != preserves
    assert logs_in(idle) and logs_in(limited) and logs_in(limited) != preserves
    assert logs_in(renamed | {"role_id": "another"}) == preserves


@pytest.mark.parametrize("preserves", [False, True])
def test_users_entities_and_disabled_methods(single, preserves):
    def login(name, password="first", mount="up"):
        return ask(single, "POST", f"auth/{mount}/login/{name}", password=password)

    def entity(auth):
        path = f"identity/entity/id/{auth['entity_id']}"
        return path, ("entity", f"identity/entity/name/{read(single, path)['name']}")

    for mount in ("up", "gone"):
        post(single, f"sys/auth/{mount}", type="userpass")
    for name in ("deleted", "changed", "promoted", "disabled", "late", "removed"):
        post(single, f"auth/up/users/{name}", password="first")
    post(single, "auth/gone/users/a", password="first")
    quota = "sys/quotas/rate-limit/gone"
    ask(single, "POST", quota, single.root_token, path="auth/gone/", rate=100).raise_for_status()
    disabled, removed = (login(name).json()["auth"] for name in ("disabled", "removed"))
    of_gone = login("a", mount="gone").json()["auth"]
    snapshot = save(single)
    delete(single, "auth/up/users/deleted")
    post(single, "auth/up/users/changed/password", password="second")
    post(single, "auth/up/users/promoted/policies", token_policies=["admin"])
    delete(single, "sys/auth/gone")
    entities = [entity(it) for it in (removed, disabled, login("late").json()["auth"])]
    delete(single, entities[0][0])
    for path, _ in entities[1:]:
        post(single, path, disabled=True)

    undone = {item for _, item in entities} | {
        ("user", "auth/up/users/deleted"),
        ("user", "auth/up/users/changed"),
        ("auth method", "auth/gone/"),
        ("token", of_gone["accessor"]),
    }
    restore(single, snapshot, preserves, undone)
    for name in ("deleted", "changed", "disabled", "late"):
        assert login(name).ok != preserves
    for token in (disabled, removed, of_gone):
        assert works(single, token) != preserves
    assert login("changed", "second").ok == preserves
    assert login("promoted").json()["auth"]["policies"] == ["default"]
    assert ("gone/" in read(single, "sys/auth")) != preserves
    assert ask(single, "GET", quota, single.root_token).ok != preserves
    if preserves:
        post(single, "sys/auth/gone", type="userpass")
        assert not login("a", mount="gone").ok
        restore(single, snapshot, preserves, undone)


@pytest.mark.parametrize("preserves", [False, True])
def test_certificates_signing_keys_and_roles(tmp_path, tls, preserves):
    with running(Cluster(tmp_path / "cluster", 2, tls=tls, performance_multiplier=4)) as cluster:
        method, (old, new) = Method(cluster.form(), "cert"), (Key(), Key())
        authority = Certificate(tmp_path / "ca", is_ca=True)
        client, pinned = Certificate(tmp_path / "client", authority), Certificate(tmp_path / "pin")
        method.trust(authority)
        method.trust(pinned, "pinned")
        for kind in ("jwt", "kubernetes"):
            post(cluster, f"sys/auth/{kind}", type=kind)
        post(cluster, "auth/jwt/config", jwt_validation_pubkeys=[old.pem])
        post(cluster, "auth/jwt/role/r", role_type="jwt", user_claim="sub", bound_subject="job")
        role = {"bound_service_account_names": "a,b", "bound_service_account_namespaces": "n"}
        post(cluster, "auth/kubernetes/role/r", **role)
        snapshot = save(cluster)
        method.revoke(client)
        delete(cluster, "auth/cert/certs/pinned")
        post(cluster, "auth/jwt/config", jwt_validation_pubkeys=[new.pem])
        post(cluster, "auth/kubernetes/role/r", bound_service_account_names="a")

        undone = {
            ("login CRL", "auth/cert/crls/main"),
            ("auth role", "auth/cert/certs/pinned"),
            ("auth configuration", "auth/jwt/config"),
            ("auth role", "auth/kubernetes/role/r"),
        }
        restore(cluster, snapshot, preserves, undone)
        assert method.login(client).ok != preserves and method.login(pinned).ok != preserves
        for key, is_valid in ((old, not preserves), (new, preserves)):
            assert ask(cluster, "POST", "auth/jwt/login", role="r", jwt=key.token()).ok == is_valid
        names = read(cluster, "auth/kubernetes/role/r")["bound_service_account_names"]
        assert ("b" in names) != preserves


def test_command_combines_both_options(world, tmp_path):
    cluster = world.cluster
    revoked, renewed = create(cluster), create(cluster, ttl="1m")
    (_, ended), (_, account) = (
        world.account(token=it["client_token"]) for it in (revoked, renewed)
    )
    (tmp_path / "file").write_bytes(save(cluster))
    revoke(cluster, revoked)
    post(cluster, "auth/token/renew", token=renewed["client_token"], increment="1h")
    ciphertext = world.encrypt("transit/encrypt/new")
    flags = ("-preserve-external", "-preserve-revocations")
    output = cli(cluster, "restore", *flags, tmp_path / "file")
    assert f'preserved: token "{revoked["accessor"]}"' in output and "external:" not in output
    assert not works(cluster, revoked) and world.decrypts(*ciphertext)
    assert 3000 < post(cluster, "auth/token/lookup", token=renewed["client_token"])["data"]["ttl"]
    await_that("the revoked token's account to go", lambda: not world.database.admits(*ended))
    assert world.database.admits(*account)


def test_list_is_bounded_and_warns_if_no_root_token_remains(single):
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        tokens = list(pool.map(lambda _: create(single), range(1004)))
    snapshot, first = save(single), single.root_token
    single.root_token = create(single, no_parent=True)["client_token"]
    revoke(single, {"client_token": first})
    report = send(single, snapshot, 200, dry_run=True, preserve_revocations=True)
    assert len(report["preserved"]) == 1001 and report["preserved"][-1]["effect"] == "and 5 more"
    assert [it["kind"] for it in report["external"]] == ["root token"]
    send(single, snapshot, preserve_revocations=True)
    assert not any(works(single, it) for it in tokens)


def test_option_is_refused_without_this_clusters_state(single, fresh_cluster):
    snapshot, other = save(single), fresh_cluster(1, formed=False)
    other.nodes[0].start()
    assert "nothing to preserve" in send(other, snapshot, 400, preserve_revocations=True)
    other.nodes[0].kill()
    other.form()
    assert "of this cluster" in send(other, snapshot, 400, force=True, preserve_revocations=True)


def test_no_revocation_that_is_acknowledged_during_the_restore_is_lost(single):
    tokens, stop = [create(single) for _ in range(300)], threading.Event()
    fill(single, 4)
    snapshot = save(single)

    def revoke_all():
        for token in tokens:
            if stop.wait(0.01):
                return
            path, body = "auth/token/revoke", {"token": token["client_token"]}
            if ask(single, "POST", path, single.root_token, **body).ok:
                yield token

    with concurrent.futures.ThreadPoolExecutor() as pool:
        revoked = pool.submit(list, revoke_all())
        try:
            for _ in range(2):
                send(single, snapshot, preserve_revocations=True)
        finally:
            stop.set()
    assert revoked.result() and not any(works(single, it) for it in revoked.result())


def test_token_stays_revoked_when_the_leader_is_killed_during_the_restore(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    token = create(cluster)
    fill(cluster, 8)
    snapshot = save(cluster)
    revoke(cluster, token)
    # The last part is never reached, so that restore completes before the kill.
    for part in [*PARTS, 2]:
        active, path = cluster.await_active(), f"{RESTORE}?preserve_revocations=true"
        running_restore = Restore(active, cluster.root_token, snapshot, path)
        running_restore.await_part(part)
        active.kill()
        assert running_restore.end() in (204, "cut off")
        replicas.restart(active, cluster.keys)
        await_that("a leader", lambda: works(cluster, {"client_token": cluster.root_token}))
        assert not works(cluster, token)


def test_deleted_alias_and_tightened_token_role_stay_and_a_disabled_entity_is_named(single):
    def policies():
        return ask(single, "POST", "auth/up/login/bob", password="p").json()["auth"]["policies"]

    post(single, "sys/auth/up", type="userpass")
    post(single, "auth/up/users/bob", password="p")
    ops = post(single, "identity/entity", name="ops", policies=["admin"])["data"]["id"]
    mount = read(single, "sys/auth")["up/"]["accessor"]
    alias = post(
        single, "identity/entity-alias", name="bob", canonical_id=ops, mount_accessor=mount
    )
    post(single, "identity/entity", name="away", disabled=True)
    post(single, "auth/token/roles/r", allowed_policies="admin")
    assert "admin" in policies()
    snapshot = save(single)
    delete(single, f"identity/entity-alias/id/{alias['data']['id']}")
    post(single, "identity/entity/name/away", disabled=False)
    post(single, "auth/token/roles/r", allowed_policies="default")
    report = send(single, snapshot, 200, dry_run=True, preserve_revocations=True)
    assert named(report["external"]) == {("entity", "identity/entity/name/away")}
    assert ("entity", "identity/entity/name/ops") in named(report["preserved"])
    send(single, snapshot, preserve_revocations=True)
    assert policies() == ["default"]
    assert read(single, "auth/token/roles/r")["allowed_policies"] == ["default"]


def test_snapshot_without_a_root_token_warns_of_a_lockout(single):
    post(
        single, "sys/policy/admin", policy='path "*" { capabilities = ["read", "update", "sudo"] }'
    )
    admin = create(single, policies=["admin"], no_parent=True)["client_token"]
    post(single, "auth/token/revoke-self")
    single.root_token = admin
    report = send(single, save(single), 200, dry_run=True, preserve_revocations=True)
    assert named(report["external"]) == {("root token", "auth/token/")}
