"""Which edits void which campaigns, and what a run records."""

import pathlib
import shutil
import subprocess

import check
import pytest
from campaigns import CAMPAIGNS, Campaign, Tree

REPOSITORY = pathlib.Path(__file__).resolve().parents[2]
ALL = {it.name for it in CAMPAIGNS}
REPLAYS = {it for it in ALL if it.startswith("replay-")} | {"server-mutants"}
WITHOUT_SERVER = {"model", "sim", "mutants", "fuzz-storage", "library", "library-long"}


def git(root, *arguments):
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
    subprocess.run(["git", *identity, *arguments], cwd=root, check=True, capture_output=True)


def keys(tree):
    return {it.name: tree.key(it) for it in CAMPAIGNS}


@pytest.fixture(scope="module")
def copy(tmp_path_factory):
    root = tmp_path_factory.mktemp("checkout")
    for path in Tree(REPOSITORY).paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPOSITORY / path, root / path)
    git(root, "init")
    git(root, "add", "--force", ".")
    git(root, "commit", "--message=copy")
    return Tree(root)


@pytest.fixture
def edit(copy):
    def write(path, change):
        (copy.root / path).write_text(change((copy.root / path).read_text()))
        copy.digest.cache_clear()

    yield write
    git(copy.root, "checkout", ".")
    copy.digest.cache_clear()


def test_keys_do_not_depend_on_the_checkout(copy):
    assert keys(copy) == keys(Tree(REPOSITORY))


def test_every_prefix_names_a_file(copy):
    for campaign in CAMPAIGNS:
        for prefix in campaign.uses + campaign.omits:
            assert any(it.startswith(prefix) for it in copy.paths), (campaign.name, prefix)


@pytest.mark.parametrize(
    ("path", "voided"),
    [
        ("tests/clients/test_hvac.py", {"clients-release"}),
        ("tests/clients/test_floods.py", {"clients-release", "floods"}),
        ("tests/clients/floods.py", {"clients-release", "floods"}),
        ("tests/compat/test_upgrade.py", {"compat"}),
        ("jepsen/src/run/operator/walk/mod.rs", {"operator", *REPLAYS}),
        ("jepsen/src/run/operator/replay/plan.rs", REPLAYS),
        ("jepsen/src/simulation/judge.rs", {"sim", "mutants"}),
        ("docs/operating/restore.md", {"clients-release"}),
        ("docs/testing.md", set()),
        ("tests/release/results.json", set()),
        ("src/server/vault/tests/tokens.rs", {"newest"}),
        ("src/builtin/auth/fuzzing.rs", {"fuzz-server", "newest"}),
        ("fuzz/corpus/json/deep", {"fuzz-server"}),
        ("src/server/vault/tokens/mod.rs", ALL - WITHOUT_SERVER),
        ("src/http/router.rs", ALL - WITHOUT_SERVER),
        ("src/storage/wal/mod.rs", ALL - {"model"}),
        ("src/consensus/raft/mod.rs", ALL),
    ],
)
def test_edit_voids_only_the_campaigns_that_use_the_file(copy, edit, path, voided):
    before = keys(copy)
    edit(path, lambda text: text + "\n")
    assert {name for name, key in keys(copy).items() if key != before[name]} == voided


def test_shorter_recipe_voids_its_campaign_and_a_variable_shortens_none(copy, edit, monkeypatch):
    before = keys(copy)
    monkeypatch.setenv("MODEL_SECONDS", "1")
    edit("Makefile", lambda text: text.replace("0..20000", "0..10"))
    assert {name for name, key in keys(Tree(copy.root)).items() if key != before[name]} == {"sim"}


def test_only_a_pass_on_unchanged_files_is_recorded(copy):
    recipes = "good:\n\ttrue\nbad:\n\tfalse\nediting:\n\techo >> src/disk/lib.rs\n"
    with (copy.root / "Makefile").open("a") as makefile:
        makefile.write(recipes)
    campaigns = [Campaign(name, ("holdfast-disk",)) for name in ("good", "bad", "editing")]
    with pytest.raises(SystemExit, match="commit your changes"):
        check.run(copy.root, campaigns[0])
    git(copy.root, "commit", "--all", "--message=recipes")
    for campaign in campaigns:
        check.run(copy.root, campaign)
    assert not check.report(copy.root, campaigns[:1])
    git(copy.root, "checkout", "src")
    assert [check.report(copy.root, [it]) for it in campaigns] == [True, False, False]
    git(copy.root, "reset", "--hard", "HEAD~")
