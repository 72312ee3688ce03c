"""`operator import` from a real server, and the way back. `make vault` runs these against Vault."""

import base64
import itertools
import json
import os
import re
import signal
import socket
import threading
import time

import pytest
import requests
from identities import Double
from replicas import post, read, restart
from runbooks import Runbook, holdfast
from servers import free_port, program_of
from sessions import Session, root_of
from snapshots import entries
from test_auto_unseal import configure, initialize, static
from test_database_engine import account, await_gone, connect, create, postgres, role  # noqa: F401
from test_pki import authority, number, revoked
from test_point_in_time import CONFIG, local
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("a command of holdfast")

SOURCE = os.environ.get("IMPORT_SOURCE", "openbao")


class Clients:
    """Writes through one node from two threads, and remembers what was acknowledged."""

    def __init__(self, token):
        self.token, self.acknowledged, self.numbers = token, set(), itertools.count()

    def release(self, node):
        self.held, before = threading.Event(), len(self.acknowledged)
        self.threads = [threading.Thread(target=self.run, args=[node], daemon=True) for _ in "ab"]
        for thread in self.threads:
            thread.start()
        await_that("writes", lambda: before + 20 <= len(self.acknowledged))

    def run(self, node):
        while not self.held.wait(0.01):
            name = str(next(self.numbers))
            try:
                if node.request("PUT", f"kv/load/{name}", self.token, json={"a": 1}).ok:
                    self.acknowledged.add(name)
            except requests.RequestException:
                pass

    def hold(self):
        self.held.set()
        for thread in self.threads:
            thread.join()

    def assert_none_lost(self, cluster):
        assert self.acknowledged <= set(read(cluster, "kv/load?list=true")["keys"])


@pytest.fixture
def source(fresh_cluster):
    cluster = fresh_cluster(1, kind=SOURCE)
    cluster.mount_kv()
    post(cluster, "kv/secret", a=1)
    return cluster


def run_import(source, target, tmp_path, *flags, code=0, keys=None):
    lines = [source.root_token, *(source.keys[:3] if keys is None else keys), ""]
    command = ["operator", "import", f"-from={source.nodes[0].address}", "-yes", *flags]
    command.append(f"-work-dir={tmp_path / 'work'}")
    options = {"token": target.root_token or "", "stdin": "\n".join(lines), "code": code}
    return holdfast(*command, node=target.nodes[0], **options)


def login(cluster, credentials):
    url = f"{cluster.await_active().address}/v1/auth/approle/login"
    return requests.post(url, json=credentials, timeout=30).json()["auth"]["client_token"]


def test_runbook_moves_three_nodes_under_load_and_back(fresh_cluster, tmp_path):
    source, target = fresh_cluster(formed=False, kind=SOURCE), fresh_cluster()
    for node in source.nodes:
        # OpenBao's default, with which its standbys can be sealed.
        node.config.write_text(node.config.read_text().replace("disable_standby_reads = true", ""))
    source.form().mount_kv()
    # Such standbys answer from stale state, so every request goes to the active node.
    active = source.await_active()
    for index in range(100):
        body = {"value": "x" * 100_000}
        active.request("PUT", f"kv/bulk/{index}", source.root_token, json=body).raise_for_status()
    root = Session(active, source.root_token)
    root.put("sys/auth/approle", type="approle")
    root.put("auth/approle/role/app", token_policies="default")
    credentials = {
        **active.read("auth/approle/role/app/role-id", source.root_token),
        "secret_id": root.put("auth/approle/role/app/secret-id")["secret_id"],
    }
    runbook = Runbook(
        "from-vault.md",
        tmp_path,
        BAO_ADDR=target.nodes[1].address,
        BAO_TOKEN=target.root_token,
        HOLDFAST_FROM_TOKEN=source.root_token,
        SOURCE=source.nodes[1].address,
    )
    clients, keys = Clients(source.root_token), "".join(f"{key}\n" for key in source.keys[:3])
    clients.release(active)
    assert "from a cluster of 3 to one of 3. Expect a pause" in runbook.run("Rehearse", stdin=keys)

    process = runbook.start("Cut over")
    process.stdin.write(keys)
    process.stdin.flush()
    assert any("type yes" in line for line in iter(process.stdout.readline, ""))
    clients.hold()
    output, _ = process.communicate("yes\n", timeout=180)
    assert process.returncode == 0, output
    print(re.search(r"The cutover took .*", output)[0])
    assert ("-format=vault" in output) == (SOURCE == "vault")
    assert 200 not in [node.health() for node in source.nodes]

    target.root_token = source.root_token
    clients.assert_none_lost(target)
    token = login(target, credentials)
    post(target, "sys/mounts/new", type="kv-v2")
    post(target, "new/data/a", data={"a": 1})
    clients.release(target.nodes[2])
    clients.hold()

    runbook.substitute("-format=vault", f"-format={SOURCE}")
    runbook.substitute("vault operator", f'"{program_of(SOURCE)}" operator')
    runbook.run("Going back", 0, BAO_TOKEN=source.root_token)
    target.stop_all()
    for node in source.nodes:
        node.unseal(source.keys[:3])
    tokens = {"VAULT_TOKEN": source.root_token, "BAO_TOKEN": source.root_token}

    def is_restoring():
        runbook.run("Going back", 1, SOURCE=source.await_active().address, **tokens)
        return True

    # A Vault node that was just unsealed may report itself active and step down at once.
    await_that("the source to accept the snapshot", is_restoring)
    await_that(
        "the restore", lambda: source.await_active().read("new/data/a", source.root_token)["data"]
    )
    for node in source.standbys():
        node.kill()
        node.start().unseal(source.keys[:3])
    await_that("the new mount", lambda: read(source, "new/data/a")["data"] == {"a": 1})
    await_that("every write", lambda: clients.assert_none_lost(source) is None)
    assert login(source, credentials)
    assert source.await_active().read("auth/token/lookup-self", token)["policies"] == ["default"]
    assert "another -work-dir" in runbook.run("Cut over", stdin=keys, code=1)
    assert not runbook.unrun


def test_refusals_change_neither_side(source, fresh_cluster, tmp_path):
    target = fresh_cluster(1)

    def refused(*flags, **options):
        output = run_import(source, target, tmp_path, *flags, code=1, **options)
        assert source.nodes[0].health() == target.nodes[0].health() == 200
        assert not any(secret in output for secret in [source.root_token, *source.keys])
        return output

    assert "do not open" in refused(keys=target.keys[:3])
    assert "unseal key 2 of 3 is missing" in refused(keys=source.keys[:1])
    post(source, "sys/mounts/totp", type="totp")
    output = refused()
    assert 'not supported: totp secrets engine "totp/"' in output
    assert "-allow-unsupported" in output
    target.mount_kv("precious")
    assert "including precious/" in refused("-allow-unsupported")
    clients = Clients(source.root_token)
    clients.release(source.nodes[0])
    assert "hold every client" in refused("-allow-unsupported", "-overwrite")
    clients.hold()
    run_import(source, target, tmp_path, "-allow-unsupported", "-overwrite")
    target.root_token = source.root_token
    clients.assert_none_lost(target)


@pytest.mark.parametrize("moment", ["sealing the source", "restoring the snapshot", "restored"])
def test_interrupted_import_is_finished_by_another_run(source, fresh_cluster, tmp_path, moment):
    target, journal = fresh_cluster(2), tmp_path / "holdfast-import" / "import.json"
    runbook = Runbook(
        "from-vault.md",
        tmp_path,
        BAO_ADDR=target.nodes[0].address,
        BAO_TOKEN=target.root_token,
        HOLDFAST_FROM_TOKEN=source.root_token,
        SOURCE=source.nodes[0].address,
    )
    answers = "".join(f"{line}\n" for line in [*source.keys[:3], "yes"])
    with runbook.start("Cut over") as process:
        process.stdin.write(answers)
        process.stdin.flush()
        if moment == "restored":
            await_that(
                "a restore",
                lambda: json.loads(journal.read_text())["phase"] not in ("sealing", "restoring"),
            )
        else:
            assert any(moment in line for line in iter(process.stdout.readline, ""))
        os.killpg(process.pid, signal.SIGKILL)
    assert "Success!" in runbook.run("Cut over", stdin=answers)
    target.root_token = source.root_token
    post(target, "kv/secret", a=2)
    assert "Success!" in runbook.run("Cut over", stdin=answers)
    target.await_everywhere("kv/secret", {"a": 2})


def test_import_that_ended_between_two_unseals_is_finished(source, fresh_cluster, tmp_path):
    """The unsealed node has no quorum, so the rerun must not wait for it to serve."""
    target, journal = fresh_cluster(2), tmp_path / "work" / "import.json"
    run_import(source, target, tmp_path)
    journal.write_text(json.dumps(json.loads(journal.read_text()) | {"phase": "unsealing"}))
    target.nodes[1].kill()
    target.nodes[1].start()
    assert "Success!" in run_import(source, target, tmp_path)
    target.root_token = source.root_token
    post(target, "kv/secret", a=2)
    target.await_everywhere("kv/secret", {"a": 2})


def test_second_import_does_not_take_a_restart_for_its_restore(source, fresh_cluster, tmp_path):
    """The source's keys and token open the first import's data too."""
    target, journal = fresh_cluster(1), tmp_path / "work" / "import.json"
    run_import(source, target, tmp_path / "first")
    target.root_token = source.root_token
    source.nodes[0].unseal(source.keys[:3])
    source.await_active()
    post(source, "kv/secret", a=2)
    run_import(source, fresh_cluster(1), tmp_path)
    state, address = json.loads(journal.read_text()), target.nodes[0].address
    cluster_id = target.nodes[0].seal_status()["cluster_id"]
    assert cluster_id == state["source"]["cluster_id"]
    state["target"] |= {"address": address, "nodes": [address], "cluster_id": cluster_id}
    journal.write_text(json.dumps(state | {"phase": "restoring"}))
    target.nodes[0].kill()
    target.nodes[0].start()
    assert "unseal every node" in run_import(source, target, tmp_path, code=1)
    target.nodes[0].unseal(source.keys[:3])
    target.await_active()
    run_import(source, target, tmp_path)
    assert read(target, "kv/secret") == {"a": 2}


def advertise(node, address):
    old, new = (f'api_addr = "{it}"' for it in (node.address, address))
    node.config.write_text(node.config.read_text().replace(old, new))


def test_rerun_trusts_neither_a_silent_source_nor_a_sealed_target(source, fresh_cluster, tmp_path):
    target, journal = fresh_cluster(1), tmp_path / "work" / "import.json"
    run_import(source, fresh_cluster(1), tmp_path)
    state = json.loads(journal.read_text())
    address, cluster_id = target.nodes[0].address, target.nodes[0].seal_status()["cluster_id"]
    state["target"] |= {"address": address, "nodes": [address], "cluster_id": cluster_id}
    # As if the run had ended between sealing the source and the restore.
    journal.write_text(json.dumps(state | {"phase": "restoring"}))
    source.nodes[0].kill()
    assert "is not responding" in run_import(source, target, tmp_path, code=1)
    source.nodes[0].start()
    target.nodes[0].kill()
    target.nodes[0].start()
    assert "its own keys" in run_import(source, target, tmp_path, code=1)
    target.nodes[0].unseal(target.keys[:3])
    run_import(source, target, tmp_path)

    target.root_token = source.root_token
    post(target, "kv/new", a=1)
    source.nodes[0].unseal(source.keys[:3])
    assert "both clusters" in run_import(source, target, tmp_path, "-overwrite", code=1)
    assert read(target, "kv/new") == {"a": 1}


def test_rerun_accepts_a_target_that_is_unsealed_meanwhile(source, fresh_cluster, tmp_path):
    target, journal = fresh_cluster(1), tmp_path / "work" / "import.json"
    node = target.nodes[0]
    run_import(source, target, tmp_path)
    node.kill()
    node.start()

    def relay(asked):
        path, token = asked.path.removeprefix("/v1/"), asked.headers.get("x-vault-token")
        # As the last request of an interrupted run does, or an operator.
        if path == "sys/unseal":
            node.unseal(source.keys[:3])
        answer = node.request(asked.method, path, token, data=asked.body)
        return answer.status_code, answer.content

    with Double(relay) as proxy:
        state = json.loads(journal.read_text())
        state["target"]["nodes"] = [proxy.address]
        journal.write_text(json.dumps(state | {"phase": "unsealing"}))
        assert "Success!" in run_import(source, target, tmp_path)
    assert node.read("kv/secret", source.root_token) == {"a": 1}


def leader_records(cluster):
    return sum(path.startswith("core/leader/") for path in entries(root_of(cluster).snapshot()))


def test_write_while_the_standbys_are_sealed_stops_the_import(source, fresh_cluster, tmp_path):
    target, node = fresh_cluster(1), source.nodes[0]

    def relay(asked):
        # The journal exists from the final snapshot on.
        if (tmp_path / "work" / "import.json").exists():
            node.request("PUT", "kv/late", source.root_token, json={"a": 1})
        path, token = asked.path.removeprefix("/v1/"), asked.headers.get("x-vault-token")
        answer = node.request(asked.method, path, token, params=asked.query, data=asked.body)
        return answer.status_code, answer.content

    with Double(relay) as proxy:
        advertise(node, proxy.address)
        restart(node, source.keys[:3])
        await_that("the new address", lambda: proxy.address in str(read(source, "sys/ha-status")))
        # The import checks a source that changes by itself only while sealing it, and the source
        # deletes this record 200 ms after an election.
        await_that("the old leader's record to go", lambda: leader_records(source) == 1)
        assert "changed after the final snapshot" in run_import(source, target, tmp_path, code=1)
    assert node.health() == target.nodes[0].health() == 200


def expire_steadily(source, seconds=15):
    """Makes twenty tokens expire each second, some with a cubbyhole and a child. Returns a child
    that has ended with its parent, and a token that outlasts the test."""
    root, children = Session(source.await_active(), source.root_token), []
    root.put("sys/policies/acl/parent", policy='path "auth/token/*" { capabilities = ["update"] }')
    for step in range(20 * seconds):
        ttl = 3 + step % seconds
        token = root.put("auth/token/create", policies=["parent"], ttl=ttl)["client_token"]
        if step % 7 == 0:
            holder = Session(root.node, token)
            holder.put("cubbyhole/a", a=1)
            children.append(holder.put("auth/token/create", ttl="1h")["client_token"])
    lasting = root.put("auth/token/create", policies=["default"], ttl="1h")["client_token"]
    await_that("an expiry", lambda: not is_valid(source, children[0]))
    return children[0], lasting


def is_valid(cluster, token):
    status = cluster.await_active().request("GET", "auth/token/lookup-self", token).status_code
    return {200: True, 403: False}[status]


def pair(fresh_cluster, seal):
    """A source and a target of one node each, and the options of their import."""
    if seal == "shamir":
        source, target, options = fresh_cluster(1, kind=SOURCE), fresh_cluster(1), {}
        source.mount_kv()
        return source, target, options
    # Vault has no static seal.
    source, target = (fresh_cluster(1, formed=False, kind=it) for it in ("openbao", "holdfast"))
    for cluster in (source, target):
        configure(cluster.nodes[0], static("first")).start()
        initialize(cluster)
    return source, target, {"keys": []}


@pytest.mark.parametrize("seal", ["shamir", "static"])
def test_expiries_are_not_client_writes_but_revocations_are(fresh_cluster, tmp_path, seal):
    source, target, options = pair(fresh_cluster, seal)
    root, held, gone = root_of(source), threading.Event(), []
    tokens = [root.put("auth/token/create", policies=["default"], ttl="1h") for _ in range(300)]
    ended, lasting = expire_steadily(source, 25)

    def revoke():
        while not held.wait(0.05) and tokens:
            gone.append(tokens.pop()["client_token"])
            root.put("auth/token/revoke", token=gone[-1])

    client = threading.Thread(target=revoke)
    client.start()
    try:
        output = run_import(source, target, tmp_path, "-overwrite", code=1, **options)
    finally:
        held.set()
        client.join()
    assert "hold every client" in output and source.nodes[0].health() == 200
    assert "a client" not in run_import(source, target, tmp_path, "-overwrite", **options)
    assert not any(is_valid(target, token) for token in [*gone, ended])
    assert is_valid(target, lasting)


def test_target_reads_only_the_due_times_of_entries_under_its_seal(fresh_cluster):
    source, target, _ = pair(fresh_cluster, "static")
    root, route, hour = root_of(source), "sys/import/due-times", time.time() + 3600
    root.put("sys/mounts/transit", type="transit")
    root.put("transit/keys/a", auto_rotate_period="1h")
    root.put("sys/auth/approle", type="approle")
    root.put("auth/approle/role/a", secret_id_ttl="1h")
    root.put("auth/approle/role/a/secret-id")
    root.put("auth/token/create", ttl="1h")
    root.put("kv/policy/a", expire_time="2030-01-01T00:00:00Z")
    stored = entries(root.snapshot()).items()
    stored = [{"path": path, "value": base64.b64encode(it).decode()} for path, it in stored]
    body = {"opening": stored, "entries": stored}
    due = [it for it in root_of(target).put(route, **body)["due"] if it]
    assert due == [{"time": pytest.approx(hour, abs=60)}] * 3
    assert root_of(target).holder({route: ["update"]}).status("PUT", route, body) == 403
    assert root_of(fresh_cluster(1)).status("PUT", route, body) == 400
    for wrong in ({}, {"opening": []}, body | {"entries": [{"path": "a", "value": "?"}]}):
        assert root_of(target).status("PUT", route, wrong) == 400


@pytest.mark.parametrize("standbys", ["sealable", "unsealable"])
def test_three_nodes_with_expiries_are_imported(fresh_cluster, tmp_path, standbys):
    source, target = fresh_cluster(formed=False, kind=SOURCE), fresh_cluster(1)
    for node in source.nodes if standbys == "sealable" else ():
        node.config.write_text(node.config.read_text().replace("disable_standby_reads = true", ""))
    ended, lasting = expire_steadily(source.form())
    assert "a client" not in run_import(source, target, tmp_path)
    assert 200 not in [node.health() for node in source.nodes]
    assert is_valid(target, lasting) and not is_valid(target, ended)


def test_revocation_among_expiries_stops_the_sealing(source, fresh_cluster, tmp_path):
    target, node, root = fresh_cluster(1), source.nodes[0], root_of(source)
    tokens = [root.put("auth/token/create", policies=["default"], ttl="1h")["client_token"]]
    victim = tokens[0]

    def relay(asked):
        if (tmp_path / "work" / "import.json").exists() and tokens:
            root.put("auth/token/revoke", token=tokens.pop())
        path, token = asked.path.removeprefix("/v1/"), asked.headers.get("x-vault-token")
        answer = node.request(asked.method, path, token, params=asked.query, data=asked.body)
        return answer.status_code, answer.content

    with Double(relay) as proxy:
        advertise(node, proxy.address)
        restart(node, source.keys[:3])
        await_that("the new address", lambda: proxy.address in str(read(source, "sys/ha-status")))
        expire_steadily(source)
        assert "a client wrote to sys/" in run_import(source, target, tmp_path, code=1)
        if node.health() == 503:
            assert "unseal its nodes" in run_import(source, target, tmp_path, code=1)
            node.unseal(source.keys[:3])
        source.await_active()
        run_import(source, target, tmp_path)
    assert not is_valid(target, victim)


def test_engines_that_act_by_themselves_stay_true(source, fresh_cluster, postgres, tmp_path):  # noqa: F811
    """The source drops accounts, rotates passwords and revokes certificates during the import."""
    target, root = fresh_cluster(1), root_of(source)
    database, (pki, _) = connect(root, postgres), authority(root)
    role(root, database, postgres, default_ttl="1h")
    root.put(f"{pki}/roles/any", allow_any_name=True, key_type="ec", ttl="1h", generate_lease=True)
    users = [account(postgres) for _ in range(10)]
    for user in users:
        static = {"db_name": "main", "username": user, "rotation_period": 5}
        root.put(f"{database}/static-roles/{user}", **static)
    policy = root.policy({f"{database}/creds/app": ["read"], f"{pki}/issue/any": ["update"]})
    kept, accounts, serials = create(root, database)[1], [], []
    for step in range(60):
        auth = root.put("auth/token/create", policies=[policy], ttl=5 + step // 6)
        holder = Session(root.node, auth["client_token"])
        accounts.append(create(holder, database)[1]["username"])
        serials.append(number(holder.put(f"{pki}/issue/any", common_name="a.example")))
    await_gone(postgres, accounts[0])
    output = run_import(source, target, tmp_path)
    assert "a client" not in output and "outdated" not in output

    root = Session(target.nodes[0], source.root_token)
    for user in users:
        password = lambda user=user: root.get(f"{database}/static-creds/{user}")["password"]
        # Holdfast may rotate it in between.
        assert any(postgres.admits(user, password()) for _ in range(2))
    await_that("the accounts to go", lambda: not set(accounts) & set(postgres.users()))
    await_that("the revocations", lambda: revoked(root, pki) == set(serials))
    leases = lambda: root.ok("LIST", f"sys/leases/lookup/{database}/creds/app")["keys"]
    await_that("their leases to go", lambda: len(leases()) == 1)
    assert postgres.admits(kept["username"], kept["password"])


def test_nodes_behind_one_address_are_refused(source, fresh_cluster, tmp_path):
    target = fresh_cluster()
    standby, other = target.standbys()
    advertise(standby, other.address)
    restart(standby, target.keys[:3])
    await_that("one address", lambda: standby.address not in str(read(target, "sys/ha-status")))
    assert "give each its own" in run_import(source, target, tmp_path, code=1)


def test_uninitialized_node_is_a_target(source, fresh_cluster, tmp_path):
    target = fresh_cluster(1, formed=False)
    node = target.nodes[0].start()
    run_import(source, target, tmp_path, "-dry-run")
    assert node.health() == 501
    run_import(source, target, tmp_path)
    assert node.read("kv/secret", source.root_token) == {"a": 1}


def test_rehearsal_names_the_protections_that_the_import_ends(fresh_cluster, tmp_path):
    source, target, options = pair(fresh_cluster, "static")
    post(target, CONFIG, interval="1h", **local(tmp_path / "backups"))
    post(target, "sys/config/emergency-unseal", enabled=True)
    output = run_import(source, target, tmp_path, "-overwrite", "-dry-run", **options)
    assert "external: snapshot schedule" in output and "external: emergency unseal" in output
    run_import(source, target, tmp_path, "-overwrite", **options)
    for warning in ("takes no scheduled snapshots", "ended emergency unseal"):
        target.nodes[0].await_warning(warning)


def audited(fresh_cluster, **devices):
    """A source whose devices have these options, and the types that begin their names."""
    source = fresh_cluster(1, formed=False, kind=SOURCE)
    for name, options in devices.items() if SOURCE == "openbao" else ():
        add_stanza(source.nodes[0], name, **options)
    source.form().mount_kv()
    for name, options in devices.items() if SOURCE == "vault" else ():
        post(source, f"sys/audit/{name}", type=name.split("_")[0], options=options)
    await_that("the devices", lambda: len(read(source, "sys/audit")) == len(devices))
    return source


def add_stanza(node, name, **options):
    lines = "".join(f'    {key} = "{value}"\n' for key, value in options.items())
    stanza = f'audit "{name.split("_")[0]}" "{name}" {{\n  options {{\n{lines}  }}\n}}\n'
    node.config.write_text(node.config.read_text() + stanza)


def test_rehearsal_fails_until_every_node_can_audit(fresh_cluster, tmp_path):
    """The source keeps its open file after a plain file has taken the place of the folder."""
    folder = tmp_path / "logs"
    source = audited(fresh_cluster, file={"file_path": f"{folder}/audit.log"})
    folder.rename(tmp_path / "moved")
    folder.touch()
    target = fresh_cluster(2)
    leader, standby = target.await_active(), target.standbys()[0]

    def refused(target):
        output = run_import(source, target, tmp_path, "-dry-run", code=1)
        run_import(source, target, tmp_path, code=1)
        assert source.nodes[0].health() == 200
        return output

    def override(node):
        add_stanza(node, "file", file_path=tmp_path / f"{node.name}.log")
        restart(node, target.keys[:3])
        target.await_everywhere("sys/audit-hash/none", 405)

    output = refused(target)
    assert all(f"{node.address}: open {folder}/audit.log" in output for node in target.nodes)
    empty = fresh_cluster(1, formed=False)
    empty.nodes[0].start()
    assert f"open {folder}/audit.log" in refused(empty)
    run_import(source, empty, tmp_path, "-dry-run", "-skip-audit-check")
    override(standby)
    assert standby.address not in refused(target)
    override(leader)
    run_import(source, target, tmp_path)
    target.root_token = source.root_token
    post(target, "kv/new", a=1)
    target.await_everywhere("kv/new", {"a": 1})


def test_one_working_audit_device_is_enough(fresh_cluster, tmp_path):
    folder, target = tmp_path / "logs", fresh_cluster(1)
    with socket.create_server(("127.0.0.1", 0)) as collector:
        address = f"127.0.0.1:{collector.getsockname()[1]}"
        devices = {"file": {"file_path": f"{folder}/audit.log"}, "socket": {"address": address}}
        source = audited(fresh_cluster, **devices)
    folder.rename(tmp_path / "moved")
    assert 'no record: audit device "socket/"' in run_import(source, target, tmp_path, "-dry-run")
    assert not folder.exists()
    run_import(source, target, tmp_path)
    assert target.nodes[0].read("kv/none", source.root_token) == 404


def test_audit_check_needs_the_right_to_restore_and_changes_no_file(fresh_cluster, tmp_path):
    root, route = root_of(fresh_cluster(1)), "sys/import/audit-check"
    folder = tmp_path / "logs"
    folder.mkdir()
    (folder / "old").write_text("half a line")
    (folder / "old").chmod(0o644)
    os.mkfifo(folder / "pipe")
    files = {name: str(folder / name) for name in ("old", "new/a/b", "pipe", "old/a", ".")}
    files |= {"full": "/dev/full", "stdout": "stdout"}
    devices = {name: ("file", {"file_path": path}) for name, path in files.items()}
    devices |= {
        "tcp": ("socket", {"address": f"127.0.0.1:{free_port()}"}),
        "syslog": ("syslog", {"socket_path": str(folder / "none")}),
        "jsonx": ("file", {"file_path": "stdout", "format": "jsonx"}),
        "http": ("http", {}),
    }
    body = [{"path": name, "type": kind, "options": it} for name, (kind, it) in devices.items()]
    results = root.put(route, devices=body)["devices"]
    assert results.keys() == devices.keys()
    assert {name for name in results if not results[name]} == {"old", "new/a/b", "stdout"}
    assert sorted(os.listdir(folder)) == ["old", "pipe"]
    assert (folder / "old").read_text() == "half a line"
    assert (folder / "old").stat().st_mode & 0o777 == 0o644

    force = {"sys/storage/raft/snapshot-force": ["update"]}
    for rules, status in [
        ({route: ["update", "sudo"]}, 403),
        ({route: ["update"]} | force, 403),
        ({route: ["update", "sudo"]} | force, 200),
    ]:
        assert root.holder(rules).status("PUT", route, {"devices": []}) == status
    for wrong in (None, "file", [1], [{}] * 65):
        assert root.status("PUT", route, {"devices": wrong}) == 400


def test_auto_seal_needs_the_same_key_and_no_shares(fresh_cluster, tmp_path):
    def sealed_by(key, **options):
        cluster = fresh_cluster(1, formed=False, **options)
        configure(cluster.nodes[0], static(key)).start()
        return initialize(cluster)

    # Vault has no static seal.
    source, other, target = (
        sealed_by("first", kind="openbao"),
        sealed_by("other"),
        sealed_by("first"),
    )
    assert "static seal and the target a shamir" in run_import(
        source, fresh_cluster(1), tmp_path, code=1
    )
    assert "same seal key" in run_import(source, other, tmp_path, "-overwrite", code=1, keys=[])
    post(source, "kv/only", a=1)
    run_import(source, target, tmp_path, "-overwrite", keys=[])
    assert target.nodes[0].read("kv/only", source.root_token) == {"a": 1}
