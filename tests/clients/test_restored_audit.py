"""The dry run and the drill name an audit device that would block every request."""

import shutil

import pytest
from outside import send
from replicas import post, save
from test_audit import ALLOW, configure
from test_drill import drill

pytestmark = pytest.mark.beyond_openbao("it has no dry run of a restore")


def test_device_that_cannot_be_opened_is_named(fresh_cluster, tmp_path):
    def effects(target, archive, **options):
        listed = send(target, archive, 200, dry_run=True, **options)["external"]
        return {it["name"]: it["effect"] for it in listed if it["kind"] == "audit device"}

    def enable(name):
        options = {"file_path": str(tmp_path / name / "log")}
        post(cluster, f"sys/audit/{name}", type="file", options=options)
        return save(cluster)

    cluster, other = fresh_cluster(1, formed=False), fresh_cluster(1)
    configure(cluster.nodes[0], ALLOW)
    cluster.form(1, 1)
    only, both = enable("broken"), enable("working")
    assert effects(cluster, both) == {}
    for name in ("broken", "working"):
        cluster.nodes[0].request("DELETE", f"sys/audit/{name}", cluster.root_token)
    shutil.rmtree(tmp_path / "broken")
    (tmp_path / "broken").write_text("a file in place of the directory")
    assert "every request would fail" in effects(cluster, only)["broken/"]
    assert list(effects(cluster, both)) == ["broken/"]
    assert "other devices" in effects(cluster, both)["broken/"]
    assert "snapshot drill" in effects(other, only, force=True)["…"]
    assert effects(other, save(cluster), force=True) == {}
    output = drill(tmp_path, only, keys=cluster.keys)
    assert 'warning: audit device "broken/"' in output and "every request would fail" in output
