"""The campaigns of `make release-check`, and the key that says what each one's result rests on.

A key is a hash of the campaign's commands, of the crates that it exercises with their
dependencies, and of its own tests and harness files. Where a folder serves several campaigns, a
campaign names what it does not use, so that a new file counts for all of them.
"""

import ast
import collections
import dataclasses
import functools
import hashlib
import os
import pathlib
import re
import subprocess
import time


@dataclasses.dataclass(frozen=True)
class Campaign:
    name: str
    # The packages that it exercises.
    crates: tuple[str, ...] = ("holdfast",)
    # Prefixes of other files that it uses. A Python file brings the modules that it imports.
    uses: tuple[str, ...] = ()
    omits: tuple[str, ...] = ()
    runs_crate_tests: bool = False
    # The arguments of `make`, if they differ from the name.
    make: str = ""
    # It depends on a registry's contents, so its result holds for one day.
    is_daily: bool = False

    @property
    def arguments(self) -> list[str]:
        return (self.make or self.name).split()


def clients(*names: str) -> tuple[str, ...]:
    shared = ("conftest.py", "pytest.ini", "requirements.txt")
    return tuple(f"tests/clients/{name}" for name in shared + names)


def harness(*names: str) -> tuple[str, ...]:
    return tuple(f"jepsen/src/{name}" for name in names)


HARNESS = ("jepsen/Cargo.toml", "jepsen/src/")
BENCHMARKS = harness("bench.rs", "dr_bench.rs", "load.rs", "storage")
SIMULATOR = harness("sim.rs", "simulation/")
MODEL, MUTANTS = harness("model.rs"), harness("mutants/")
OPERATOR, SELF_INIT = harness("run/operator/"), harness("run/self_init/")
REPLAY = ("jepsen/scheduler/", "jepsen/plans/")
# All seeds take up to two hours, so each part of this size has a result of its own.
REPLAY_PART = 1000
PROCESSES = harness("run/", "scenario", "report/", "store/", "client.rs", "process.rs")


def on_processes(name: str, uses: tuple[str, ...] = (), omits: tuple[str, ...] = ()) -> Campaign:
    unused = BENCHMARKS + SIMULATOR + MODEL + MUTANTS + omits
    return Campaign(name, ("holdfast", "jepsen"), HARNESS + uses, unused)


def replay_seeds(first: int) -> Campaign:
    seeds = f"{first}..{first + REPLAY_PART}"
    campaign = on_processes(f"replay-{first}", (*REPLAY, "tests/compat/run.sh"), SELF_INIT)
    return dataclasses.replace(campaign, make=f"replay-seeds REPLAY_SEEDS={seeds}")


def fuzzing(name: str, crates: tuple[str, ...]) -> Campaign:
    uses = ("fuzz/", "src/lib.rs", "src/released/", "src/consensus/tests/raft/")
    targets = f"fuzz FUZZ_TARGETS=$({name.upper().replace('-', '_')})"
    return Campaign(name, crates, uses, make=targets)


PACKAGING = "src/packaging/"
# The client tests run the commands in these pages.
RUNBOOKS = ("README.md", "src/node/README.md", "docs/first-application.md")
RUNBOOKS += tuple(f"docs/{it}/" for it in ("auth", "operating", "reference", "secrets"))
# The harness checks its catalogue of mutants against one page, and `library` runs the other's code.
PAGES = (*RUNBOOKS, "jepsen/mutants/README.md", "src/sim/README.md")

# The shortest come first, so that a failure shows early.
CAMPAIGNS = (
    on_processes("dr", omits=OPERATOR + SELF_INIT),
    Campaign("dist-test", uses=(PACKAGING, *clients("deployment/test_installation.py"))),
    Campaign(
        "model",
        ("holdfast-consensus",),
        (*HARNESS, "jepsen/mutants/", "src/sim/lib.rs"),
        BENCHMARKS + SIMULATOR + PROCESSES,
        runs_crate_tests=True,
    ),
    Campaign("vault", uses=clients("testdata/")),
    Campaign(
        "library", ("holdfast-sim",), ("src/node/examples/", "src/sim/README.md"), is_daily=True
    ),
    Campaign(
        "library-long",
        ("holdfast-sim",),
        ("src/node/examples/", "src/node/README.md", *clients("test_library_bank.py")),
        runs_crate_tests=True,
    ),
    Campaign("newest", uses=("tests/release/newest.sh",), runs_crate_tests=True, is_daily=True),
    Campaign(
        "container-test",
        uses=(PACKAGING, "tests/compat/run.sh", *clients("deployment/containers/")),
    ),
    Campaign(
        "compat",
        uses=("tests/compat/", "src/sim/", "src/storesim/", *clients()),
        omits=("tests/compat/record",),
    ),
    Campaign("floods", uses=clients()),
    on_processes("self-init", omits=OPERATOR),
    Campaign("sim", ("holdfast-storesim",), HARNESS, BENCHMARKS + MODEL + MUTANTS + PROCESSES),
    Campaign(
        "mutants",
        ("holdfast-storesim",),
        (*HARNESS, "jepsen/mutants/", "jepsen/tests/sim.rs"),
        BENCHMARKS + PROCESSES,
        runs_crate_tests=True,
    ),
    on_processes("jepsen", ("jepsen/matrix.sh",), OPERATOR + SELF_INIT),
    Campaign(
        "clients-release",
        uses=("tests/clients/", "tests/compat/testdata/", "tests/node-vault/", "tests/vaultrs/")
        + (PACKAGING, "src/node/examples/", *HARNESS, *RUNBOOKS),
        omits=("tests/clients/deployment/", "tests/clients/provisioning/", "tests/clients/slow")
        + (BENCHMARKS + SIMULATOR + MODEL + MUTANTS + OPERATOR + SELF_INIT),
    ),
    Campaign("architectures", uses=(PACKAGING, *clients())),
    on_processes("faults", omits=OPERATOR + SELF_INIT),
    Campaign("differential", uses=clients()),
    Campaign("openapi", uses=clients()),
    on_processes("server-mutants", ("jepsen/server-mutants/", *REPLAY)),
    on_processes("replay-plans", REPLAY, SELF_INIT),
    on_processes("replay-ha-only", REPLAY, SELF_INIT),
    on_processes("replay-sweep", REPLAY, SELF_INIT),
    *map(replay_seeds, range(0, 5000, REPLAY_PART)),
    fuzzing("fuzz-storage", ("holdfast-storage",)),
    on_processes("operator", omits=SELF_INIT + harness("run/operator/replay/")),
    fuzzing("fuzz-server", ("holdfast",)),
)

# A variable could shorten a campaign, so none of these reaches `make`.
SIZES = """SEEDS SEED MODEL_SECONDS JEPSEN_SECONDS FUZZ_SECONDS FUZZ_TARGETS FUZZ_SANITIZER
    OPERATOR_SECONDS DIFFERENTIAL_SEEDS FLOOD_SECONDS OPENAPI_EXAMPLES MUTANTS OPERATOR DR BINARY
    TESTS OLD_SERVER MAKEFLAGS MAKELEVEL HOLDFAST_PROGRAM HOLDFAST_SERVER HOLDFAST_RELEASED
    PYTEST_ADDOPTS REPLAY REPLAY_SEEDS ARCHITECTURES"""
CORPUS = "fuzz/corpus/"
TEST_FILE = re.compile(r"/(tests|testdata|examples|proptest-regressions)/|[/_]tests\.rs$")


def environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name not in SIZES.split()}


class Tree:
    """The tracked files of a checkout, as they are on the disk."""

    def __init__(self, root: pathlib.Path) -> None:
        self.root = root.resolve()
        self.paths = [it for it in self.output("git", "ls-files", "-z").split("\0") if it]
        self.paths = [it for it in self.paths if (root / it).is_file()]
        self.crates = {it.removesuffix("/Cargo.toml") for it in self.paths if "/Cargo.toml" in it}
        self.modules = collections.defaultdict(set)
        for path in (it for it in self.paths if it.endswith(".py")):
            self.modules[path.removesuffix(".py")].add(path)
            self.modules[os.path.dirname(path)].add(path)
        self.files = functools.cache(self._files)
        self.commands = functools.cache(self._commands)
        self.dependencies = functools.cache(self._dependencies)
        self.digest = functools.cache(lambda it: hashlib.sha256((root / it).read_bytes()).digest())

    def output(self, *command: str) -> str:
        return subprocess.check_output(command, cwd=self.root, env=environment(), text=True)

    def key(self, campaign: Campaign) -> str:
        manifest = (self.root / "Cargo.toml").read_text()
        settings = re.findall(r"(?ms)^\[(?:profile\.|workspace\.package).*?(?=^\[|\Z)", manifest)
        texts = [self.commands(campaign), *settings]
        texts += [self.dependencies(crate, campaign.runs_crate_tests) for crate in campaign.crates]
        texts += [time.strftime("%F", time.gmtime())] * campaign.is_daily
        key = hashlib.sha256("\0".join(texts).encode())
        for path in sorted(self.files(campaign)):
            key.update(path.encode() + b"\0" + self.digest(path))
        return key.hexdigest()[:16]

    def _commands(self, campaign: Campaign) -> str:
        """What `make` would run in a clean checkout at any path."""
        make = ("make", "--dry-run", "--always-make", "--no-print-directory", "PYTHON=python3")
        text = self.output(*make, *campaign.arguments).replace(str(self.root), ".")
        # A recipe may pass PATH on.
        return text.replace(environment()["PATH"], "$PATH")

    def _dependencies(self, crate: str, has_tests: bool = False) -> str:
        """A line for each package, with its version, features and, if it is ours, its folder."""
        edges = "--edges=normal,build" + ",dev" * has_tests
        tree = ("cargo", "tree", "--locked", edges, "--prefix=none")
        # The harness links the simulator, but only its own commands run it.
        pruned = ("--prune=holdfast-sim", "--prune=holdfast-storesim") * (crate == "jepsen")
        text = self.output(*tree, "--quiet", "--format={p} {f}", f"--package={crate}", *pruned)
        lines = text.replace(str(self.root), ".").replace(" (*)", "").splitlines()
        return "\n".join(sorted(set(lines)))

    def _files(self, campaign: Campaign) -> set[str]:
        packages = "".join(map(self.dependencies, campaign.crates))
        folders = set(re.findall(r"\((\.|\./src/\w+)\)", packages))
        named = re.findall(r"tests/[\w/]+\.py", self.commands(campaign))
        used = {it for it in self.paths if it.startswith((*campaign.uses, *named))}
        used = {it for it in used if not it.startswith(campaign.omits)}
        corpora = tuple(f"{it}/" for it in re.findall(rf"{CORPUS}\w+", self.commands(campaign)))
        used = {it for it in used if not it.startswith(CORPUS) or it.startswith(corpora)}
        # Only a campaign that names a page runs its commands.
        used = {it for it in used if not it.endswith(".md") or it.startswith(PAGES)}
        sources = (it for it in self.paths if self.folder_of(it) in folders)
        if not campaign.runs_crate_tests:
            sources = (it for it in sources if not TEST_FILE.search(it))
            # A crate's `fuzzing.rs` has the entry points of fuzz targets, which no server calls.
            sources = (it for it in sources if corpora or not it.endswith("/fuzzing.rs"))
        used.update(sources)
        return self.with_imports(used)

    def folder_of(self, path: str) -> str | None:
        """The folder of the crate that a source file belongs to."""
        if not path.startswith("src/") or path.startswith(PACKAGING) or path.endswith(".md"):
            return None
        folder = "/".join(path.split("/")[:2])
        return f"./{folder}" if folder in self.crates else "."

    def with_imports(self, paths: set[str]) -> set[str]:
        unread = [it for it in paths if it.endswith(".py")]
        while unread:
            path = unread.pop()
            for name in imports((self.root / path).read_text()):
                for folder in (os.path.dirname(path), "tests/clients", "tests/clients/deployment"):
                    found = self.modules[f"{folder}/{name}"] - paths
                    paths |= found
                    unread += found
        return paths


@functools.cache
def imports(source: str) -> set[str]:
    """The top-level names of the modules that a Python file imports."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names.update(it.name for it in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            names.add(node.module)
    return {name.partition(".")[0] for name in names}
