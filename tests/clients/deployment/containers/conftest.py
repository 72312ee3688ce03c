"""Fixtures of `make container-test`."""

import os
import pathlib
import tempfile

import pytest
from engine import Engine
from packages import run
from servers import REPOSITORY, program_of


@pytest.fixture(scope="session")
def last_release(tmp_path_factory):
    """Its source tree and its binary."""
    tree = tmp_path_factory.mktemp("released")
    run("git", "-C", REPOSITORY, "archive", f"--output={tree}.tar", os.environ["LAST_RELEASE"])
    run("tar", "-xf", f"{tree}.tar", "-C", tree)
    return tree, os.environ["HOLDFAST_RELEASED"]


@pytest.fixture(scope="session")
def images(last_release):
    # Podman limits the length of its paths.
    engine = Engine(pathlib.Path(tempfile.mkdtemp()))
    try:
        engine.build("holdfast", REPOSITORY, program_of("holdfast"))
        engine.build("released", *last_release)
        yield engine
    finally:
        engine.remove()


@pytest.fixture
def engine(images):
    """Has the images `holdfast` and `released`. The test runs in the engine's network."""
    with images.running() as engine:
        yield engine
