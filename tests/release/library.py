"""Tries the library as another project gets it: from a package, and from git without a lock file.

It publishes nothing. Both ways see only what is committed.
"""

import json
import pathlib
import re
import shutil
import subprocess
import tempfile

ROOT = pathlib.Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "src/node/examples"

MANIFEST = """[package]
name = "user"
edition = "2024"

[workspace]

[profile.dev]
debug = false

[dependencies]
"""

# With `serde_json/arbitrary_precision` on, this fails with "invalid type: map, expected f64".
JSON_CHECK = """
#[derive(Debug, PartialEq, serde::Deserialize)]
#[serde(tag = "type")]
enum Shape {
    Circle { radius: f64 },
}

fn main() {
    let shape: Shape = serde_json::from_str(r#"{"type": "Circle", "radius": 1.5}"#).unwrap();
    assert_eq!(shape, Shape::Circle { radius: 1.5 });
}
"""


def cargo(folder: pathlib.Path, *arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments], cwd=folder, text=True)


def from_git(name: str) -> str:
    return f'{name} = {{ git = "{ROOT.as_uri()}" }}\n'


def example_dependencies(node: dict) -> str:
    """Manifest lines for those of the node's dependencies that an example names."""
    words = {word for it in EXAMPLES.rglob("*.rs") for word in re.findall(r"\w+", it.read_text())}
    lines: dict[str, str] = {}
    # A crate can be listed twice. The later entry is the one for tests and examples.
    for it in sorted(node["dependencies"], key=lambda it: it["kind"] == "dev"):
        name = it["name"]
        if name.replace("-", "_") not in words:
            continue
        options = f"default-features = {json.dumps(it['uses_default_features'])}"
        options += f", features = {json.dumps(it['features'])}"
        registry = f'{name} = {{ version = "{it["req"]}", {options} }}\n'
        lines[name] = from_git(name) if "path" in it else registry
    return "".join(lines.values())


def count_crates(project: pathlib.Path, manifest: str) -> int:
    """The crates that a project with this manifest builds, without the project itself."""
    (project / "Cargo.toml").write_text(manifest)
    tree = cargo(project, "tree", "--edges=normal,build", "--prefix=none")
    return len({line.removesuffix(" (*)") for line in tree.splitlines()}) - 1


def try_project(project: pathlib.Path, node: dict) -> None:
    programs = project / "src/bin"
    programs.mkdir(parents=True)
    (programs / "json.rs").write_text(JSON_CHECK)
    guide = (ROOT / "src/sim/README.md").read_text()
    simulation = guide.partition("```rust\n")[2].partition("```")[0]
    assert ".run(" in simulation, "the simulator's guide must begin with an example"
    (programs / "simulation.rs").write_text(f"fn main() {{\n{simulation}}}\n")

    manifest = MANIFEST + from_git("holdfast-node")
    alone = count_crates(project, manifest)
    manifest += from_git("holdfast-sim")
    with_simulator = count_crates(project, manifest)

    manifest += 'serde = { version = "1", features = ["derive"] }\nserde_json = "1"\n'
    manifest += "\n[dev-dependencies]\n" + example_dependencies(node)
    (project / "Cargo.toml").write_text(manifest)
    shutil.copytree(EXAMPLES, project / "examples")
    cargo(project, "build", "--bins", "--examples", "--target-dir=target")
    for program in ("json", "simulation"):
        subprocess.check_call([project / "target/debug" / program])
    print(f"crates: {alone} for the node, {with_simulator} with the simulator")


def main() -> None:
    packages = json.loads(cargo(ROOT, "metadata", "--format-version=1", "--no-deps"))["packages"]
    # An empty list of registries means `publish = false`.
    published = [f"--package={it['name']}" for it in packages if it["publish"] != []]
    node = next(it for it in packages if it["name"] == "holdfast-node")
    # Cargo keeps the packages that it unpacks for a target folder, and assumes that a version never
    # changes. In a folder that it has seen, it would verify against an earlier run's sources.
    with tempfile.TemporaryDirectory() as folder:
        cargo(ROOT, "publish", "--dry-run", "--locked", f"--target-dir={folder}/target", *published)
        try_project(pathlib.Path(folder), node)


if __name__ == "__main__":
    main()
