"""Copies of a cluster, and a primary that another has superseded, leave the outside alone."""

import os
import pty
import re
import subprocess
import time

import pytest
import replicas
from identities import Double
from outside import CLI, SNAPSHOT, World, cli, health, image, metrics, named, send, unseal
from replicas import DR, form, post, read, refusal, replicate, save
from runbooks import holdfast
from servers import program_of
from snapshots import with_changed_value
from test_auto_unseal import static
from test_point_in_time import CONFIG, STATUS, archive, local
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no drill mode")
DRILL = "sys/storage/raft/drill"


def files(folder):
    return sorted(folder.rglob("*"))


def with_due_work(world, folder):
    """Returns a snapshot in which a rotation, a revocation and a backup soon fall due, and the
    account of that revocation. In the cluster itself they do not."""
    lease, account = world.account("3s")
    world.static_role("5s")
    post(world.cluster, CONFIG, interval="2s", **local(folder))
    snapshot = save(world.cluster)
    post(world.cluster, "sys/leases/renew", lease_id=lease, increment="1h")
    world.static_role("1h")
    post(world.cluster, CONFIG, interval="1h", **local(folder))
    return snapshot, account


@pytest.mark.parametrize("is_empty", [True, False])
def test_restored_drill_serves_clients_and_acts_only_once_it_ends(
    world, fresh_cluster, tmp_path, is_empty
):
    folder, ciphertext = tmp_path / "backups", world.encrypt()
    snapshot, account = with_due_work(world, folder)
    copy = fresh_cluster(1, formed=not is_empty)
    if is_empty:
        copy.nodes[0].start()
    (tmp_path / "file").write_bytes(snapshot)
    assert "will rotate" not in cli(copy, "restore", "-force", "-drill", tmp_path / "file")
    assert health(copy)["drill"]
    unseal(copy, world.cluster)
    await_that("the first backup", lambda: read(world.cluster, STATUS)["last_snapshot_url"])
    await_that("the last backup", lambda: not read(world.cluster, STATUS)["in_progress"])
    before = files(folder)
    copy.nodes[0].await_warning("drill mode")
    post(copy, "kv/a", value=1)
    assert post(copy, "transit/decrypt/app", ciphertext=ciphertext[1])["data"]
    for path in ("database/rotate-root/main", "database/rotate-role/app", "database/config/main"):
        assert "drill mode" in refusal(copy, path)
    assert "drill mode" in refusal(copy, CONFIG, interval="1s", **local(folder))
    assert "drill mode" in copy.nodes[0].request("GET", "database/creds/r", copy.root_token).text
    send(copy, save(copy))
    pending = 'holdfast_database_pending_rotations{mount="database/"}'
    await_that("the rotation to be due", lambda: metrics(copy)[pending] == 1)
    await_that("a revocation", lambda: metrics(copy)["vault_expire_num_irrevocable_leases"] == 1)
    time.sleep(3)
    assert world.serves_the_password() and world.database.admits(*account)
    assert files(folder) == before and read(copy, DRILL) == {"enabled": True}

    assert not send(world.cluster, save(copy), 200, dry_run=True)["drill"]
    world.cluster.stop_all()
    post(copy, DRILL, enabled=False)
    assert "drill" not in health(copy)
    await_that("the revocation", lambda: not world.database.admits(*account))
    await_that("a backup", lambda: files(folder) != before)
    await_that("the rotation", lambda: metrics(copy)[pending] == 0)


def test_former_secondarys_own_snapshot_names_its_databases(database, fresh_cluster):
    former, primary = (form(fresh_cluster(1, formed=False), static()) for _ in range(2))
    snapshot = save(World(former, database, "former").cluster)
    token = replicate(primary, former)
    primary.stop_all()
    post(former, DR + "secondary/promote", dr_operation_token=token, force=True)
    report = await_that("a report", lambda: send(former, snapshot, 200, dry_run=True))
    assert any(kind == "database" for kind, _ in named(report["external"]))


def test_copy_of_a_secondary_in_drill_mode_does_not_supersede_the_primary(fresh_cluster):
    east, west = fresh_cluster(1), fresh_cluster(1, formed=False).form(1, 1)
    token = replicate(east, west)
    west.root_token, west.keys = east.root_token, east.keys
    copy = image(west, fresh_cluster(1, formed=False), "drill = true")
    copy.root_token = east.root_token
    replicas.restart(copy.nodes[0], east.keys[:3])
    await_that("the reason", lambda: "drill mode" in replicas.status(copy)["last_error"])
    post(copy, DR + "secondary/promote", dr_operation_token=token, force=True)
    assert not replicas.status(east).get("successor")
    assert "drill = true" in refusal(copy, DRILL, enabled=False)
    assert "drill mode" in refusal(copy, DR + "primary/secondary-token", id="north")


def test_refused_revocation_does_not_run_when_the_drill_ends(world):
    cluster, (lease, account) = world.cluster, world.account()
    post(cluster, DRILL, enabled=True)
    assert "drill mode" in refusal(cluster, "sys/leases/revoke", lease_id=lease)
    unmounted = cluster.nodes[0].request("DELETE", "sys/mounts/database", cluster.root_token)
    assert "drill mode" in unmounted.text
    post(cluster, DRILL, enabled=False)
    post(cluster, "sys/leases/renew", lease_id=lease)
    assert world.database.admits(*account)


def test_misplaced_setting_stops_the_server(fresh_cluster):
    (node,) = fresh_cluster(1, formed=False).nodes
    node.config.write_text("drill = true\n" + node.config.read_text())
    assert "in the storage stanza" in holdfast("server", f"-config={node.config}", code=1)


def test_superseded_primary_leaves_accounts_and_backups_to_its_successor(
    world, fresh_cluster, tmp_path
):
    east, west, folder = world.cluster, fresh_cluster(1), tmp_path / "backups"
    token = replicate(east, west)
    archive(east, local(folder), interval="2s")
    world.static_role("5s")
    lease, account = world.account("4s")
    replicas.await_sync(east, west)
    assert replicas.status(west)["primary_has_snapshot_schedule"]
    promoted = post(west, DR + "secondary/promote", dr_operation_token=token, force=True)
    world.cluster = west
    post(west, "sys/leases/renew", lease_id=lease, increment="1h")
    world.static_role("1h")
    post(west, "database/rotate-role/app")
    time.sleep(1)
    before = files(folder)
    time.sleep(7)
    assert world.serves_the_password() and world.database.admits(*account)
    assert files(folder) == before
    assert "taken over" in refusal(east, "database/rotate-role/app")
    assert "taken over" in read(east, STATUS)["continuous"]["error"]

    assert "not replicated" in str(promoted["warnings"])
    west.nodes[0].await_warning("takes no scheduled snapshots")
    assert metrics(west)["holdfast_autosnapshots_schedules"] == 0
    post(west, CONFIG, interval="1h", **local(folder))
    west.nodes[0].await_healthy()


def test_restore_into_another_cluster_first_names_what_it_acts_on(
    fresh_cluster, database, tmp_path
):
    original = World(form(fresh_cluster(1, formed=False), static()), database, "named")
    post(original.cluster, CONFIG, interval="1h", **local(tmp_path / "backups"))
    snapshot, file = save(original.cluster), tmp_path / "file"
    file.write_bytes(snapshot)
    copy = fresh_cluster(1, formed=False)
    node = replicas.with_seal(copy.nodes[0], static()).start()
    listed = send(copy, snapshot, 200, dry_run=True)["external"]
    assert named(listed) == {("database", "database/config/main"), ("snapshot destination", "main")}
    assert original.address in str(listed) and str(tmp_path / "backups") in str(listed)
    assert "password" not in str(listed).replace("passwords", "")

    def on_terminal(answer):
        ours, theirs = pty.openpty()
        os.write(ours, answer)
        command = [program_of("holdfast"), *CLI, "restore", f"-address={node.address}", file]
        return subprocess.run(command, stdin=theirs, capture_output=True, text=True, check=False)

    refused = on_terminal(b"no\n")
    assert refused.returncode == 1 and "Is the original cluster gone?" in refused.stderr
    assert original.address in refused.stderr and node.health() == 501
    assert on_terminal(b"yes\n").returncode == 0
    await_that("the log", lambda: original.address in node.log.read_text())
    assert original.address not in node.request("GET", "sys/storage/raft/restore/status").text


def test_snapshot_that_cannot_be_decrypted_still_names_its_targets(world, fresh_cluster, tmp_path):
    post(world.cluster, CONFIG, interval="1h", **local(tmp_path / "backups"))
    listed = send(fresh_cluster(1), save(world.cluster), 200, force=True, dry_run=True)["external"]
    assert named(listed) == {
        ("database", "config/main"),
        ("snapshot destination", "main"),
        ("key shares", "unseal keys"),
    }


@pytest.mark.parametrize("flag", ["-drill", "-preserve-external", "-dry-run"])
def test_cli_sends_nothing_to_a_server_that_would_ignore_the_flag(flag, fresh_cluster, tmp_path):
    openbao = fresh_cluster(1, kind="openbao")
    openbao.mount_kv()
    (tmp_path / "file").write_bytes(save(openbao))
    post(openbao, "kv/later", a=1)
    assert "would ignore" in cli(openbao, "restore", flag, tmp_path / "file", code=1)
    assert read(openbao, "kv/later") == {"a": 1}


def test_cli_restores_through_a_proxy_that_loses_every_response(world, tmp_path):
    cluster = world.cluster
    (tmp_path / "file").write_bytes(save(cluster))
    post(cluster, "transit/keys/later")

    def forward(asked):
        options = {"params": asked.query, "data": asked.body}
        path = asked.path.removeprefix("/v1/")
        answer = cluster.nodes[0].request(asked.method, path, cluster.root_token, **options)
        return (504, b"") if asked.method == "POST" else (answer.status_code, answer.content)

    with Double(forward) as proxy:
        output = cli(cluster, "restore", f"-address={proxy.address}", tmp_path / "file")
    assert output.index("was lost") < output.index("restored") < output.index("transit/keys/later")


def test_token_that_may_only_restore_can_drill(world, tmp_path):
    cluster = world.cluster
    post(cluster, "sys/policy/r", policy=f'path "{SNAPSHOT}" {{ capabilities = ["update"] }}')
    token = post(cluster, "auth/token/create", policies=["r"])["auth"]["client_token"]
    (tmp_path / "file").write_bytes(save(cluster))
    flags = ("restore", "-drill", tmp_path / "file")
    assert "this cluster's own" in holdfast(*CLI, *flags, node=cluster.nodes[0], token=token)
    assert health(cluster)["drill"]


def drill(tmp_path, snapshot, *flags, keys=(), **options):
    (tmp_path / "file").write_bytes(snapshot)
    (tmp_path / "keys").write_text("\r\n".join(keys), encoding="utf-8-sig")
    scratch = tmp_path / "scratch"
    scratch.mkdir(exist_ok=True)
    flags += (f"-unseal-key-file={tmp_path / 'keys'}",) * bool(keys)
    output = holdfast(*CLI, "drill", *flags, tmp_path / "file", TMPDIR=str(scratch), **options)
    assert not files(scratch) and not any(key in output for key in keys)
    return output


def test_drill_command_proves_a_backup_and_touches_nothing(world, tmp_path):
    snapshot, account = with_due_work(world, tmp_path / "backups")
    keys = world.cluster.keys
    time.sleep(3)
    output = drill(tmp_path, snapshot, keys=keys)
    rows = {line.split()[0]: line.split()[1:] for line in output.splitlines() if line}
    assert rows["transit/"][:2] == ["transit", "2"] and "usable:" in rows
    assert world.serves_the_password() and world.database.admits(*account)
    assert "needs 1 different keys" in drill(tmp_path, snapshot, code=1)
    assert "do not open" in drill(tmp_path, snapshot, keys=["ab" * 32], code=1)
    assert "restore the snapshot" in drill(tmp_path, snapshot[:-200], keys=keys, code=1)


@pytest.mark.parametrize("form", ["table", "json", "yaml"])
def test_drill_command_reads_what_init_printed(fresh_cluster, tmp_path, form):
    cluster = fresh_cluster(1, formed=False)
    node = cluster.nodes[0].start()
    printed = holdfast("operator", "init", f"-format={form}", node=node)
    keys = list(dict.fromkeys(re.findall(r"(?<![\w+/])[\w+/]{44}(?![\w+/])", printed)))
    cluster.root_token = re.search(r"\bs\.\w{24}", printed)[0]
    for key in keys[:3]:
        holdfast("operator", "unseal", key, node=node)
    snapshot = save(cluster)
    assert "usable:" in drill(tmp_path, snapshot, keys=[printed])
    assert "usable:" in drill(tmp_path, snapshot, "-unseal-key-file=-", stdin=printed)
    assert "usable:" in drill(tmp_path, snapshot, stdin="\n".join(keys[2:]))
    assert "name a file" in holdfast(*CLI, "drill", "-unseal-key-file=-", "-", code=1)


def test_drill_command_finds_an_entry_that_does_not_decrypt(fresh_cluster, tmp_path):
    cluster = fresh_cluster(1, kind="openbao")
    cluster.mount_kv()
    post(cluster, "kv/victim", a=1)
    snapshot, keys = save(cluster), cluster.keys[:3]
    assert "-force" not in drill(tmp_path, snapshot, keys=keys)
    output = drill(tmp_path, with_changed_value(snapshot, b"/victim"), keys=keys, code=5)
    assert "cannot be decrypted" in output and "/victim" in output


def test_drill_command_takes_only_the_seal_of_a_configuration(fresh_cluster, tmp_path):
    cluster = form(fresh_cluster(1, formed=False), static())
    snapshot, stanza = save(cluster), tmp_path / "seal.hcl"
    assert "usable" in drill(tmp_path, snapshot, f"-config={cluster.nodes[0].config}")
    stanza.write_text(static("other"))
    assert "does not open" in drill(tmp_path, snapshot, f"-config={stanza}", code=1)
    assert "no such seal stanza" in drill(tmp_path, snapshot, keys=cluster.keys, code=1)
    post(cluster, "sys/config/emergency-unseal", enabled=True)
    assert "usable" in drill(tmp_path, save(cluster), keys=cluster.keys)


# The first delay lets the node's background thread begin a write, and the second outlasts the node.
SLOW_OPEN = r"""
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int open64(const char *path, int flags, int mode) {
    int is_background = strstr(path, "/purged.tmp") != NULL;
    if (strstr(path, "/file")) usleep(500000);
    if (is_background) sleep(3);
    int file = openat(AT_FDCWD, path, flags, mode);
    if (is_background && file >= 0) fputs("wrote in the background\n", stderr);
    return file;
}
"""


def test_drill_command_removes_its_directory_after_the_last_write(fresh_cluster, tmp_path):
    cluster, library = fresh_cluster(1), tmp_path / "slow.so"
    command = ["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"]
    subprocess.run(command, input=SLOW_OPEN, text=True, check=True)
    output = drill(tmp_path, save(cluster), keys=cluster.keys, LD_PRELOAD=str(library))
    assert "wrote in the background" in output and "usable" in output
