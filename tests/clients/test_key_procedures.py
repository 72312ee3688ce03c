"""Key procedures in combination: restores, rekeys, rotations and seal migrations."""

import pytest
from replicas import accepts, form, post, read, rekey, restart, restore, save, with_seal
from test_auto_unseal import disabled, static
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("these tests start OpenBao themselves")


def migrate(cluster, seals):
    node = cluster.nodes[0]
    node.stop()
    with_seal(node, seals).start()
    for key in cluster.keys:
        post(cluster, "sys/unseal", key=key, migrate=True)
    await_that("the migration", lambda: not node.seal_status()["migration"])
    cluster.await_active()


def test_retired_unseal_key_in_a_snapshot_of_openbao_is_ignored(fresh_cluster):
    """OpenBao keeps `core/shamir-kek` through Shamir, auto, rekey and Shamir again."""
    theirs, ours = fresh_cluster(1, kind="openbao", formed=False).form(2, 2), fresh_cluster(1)
    retired = theirs.keys
    migrate(theirs, static())
    rekey(theirs)
    migrate(theirs, disabled(static()))
    restore(ours, save(theirs), force=True)
    ours.root_token, node = theirs.root_token, ours.nodes[0]
    restart(node, theirs.keys)
    archive = save(ours)
    post(ours, "sys/rotate/root")
    post(ours, "auth/token/create")  # Persists the rotation's commit index.
    restart(node, theirs.keys)
    restore(ours, archive)
    assert not accepts(ours, retired)
    assert accepts(ours, theirs.keys)
