"""Builds the tarball and the .deb from the binary under test."""

import subprocess

from servers import REPOSITORY, program_of

PACKAGING = REPOSITORY / "src" / "packaging"


def run(*command, **options):
    """Returns the output of a command that must succeed."""
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=600, check=False, **options
    )
    assert done.returncode == 0, f"{command}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def build(directory):
    """Returns the paths of the tarball and the .deb."""
    run("env", "GZIP_LEVEL=1", PACKAGING / "dist.sh", program_of("holdfast"), directory)
    return next(directory.glob("*.tar.gz")), next(directory.glob("*.deb"))
