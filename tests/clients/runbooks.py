"""Runs the `sh` blocks of a manual page as they are printed."""

import os
import re
import subprocess

from servers import REPOSITORY, program_of


class Runbook:
    def __init__(self, page, directory, **variables):
        text = (REPOSITORY / "docs" / "operating" / page).read_text()
        self.blocks = {
            section.split("\n")[0]: re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
            for section in re.split(r"\n#{2,3} ", text)
        }
        self.directory, self.variables = directory, variables

    def start(self, title, block=0, **variables):
        function = f'holdfast() {{ command "{program_of("holdfast")}" "$@"; }}\n'
        return subprocess.Popen(
            ["bash", "-eu", "-o", "pipefail", "-c", function + self.blocks[title][block]],
            env={"PATH": os.environ["PATH"], "HOME": str(self.directory)}
            | self.variables
            | variables,
            cwd=self.directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run(self, title, block=0, stdin="", code=0, **variables):
        """Returns everything that the commands printed."""
        process = self.start(title, block, **variables)
        output, _ = process.communicate(stdin, timeout=180)
        assert process.returncode == code, output
        return output


def holdfast(*arguments, node=None, token="", code=0, stdin="", **environment):
    """Runs one command and returns everything that it printed."""
    environment |= {"BAO_TOKEN": token, "BAO_ADDR": node.address if node else "http://127.0.0.1:1"}
    done = subprocess.run(
        [program_of("holdfast"), *map(str, arguments)],
        env=environment,
        input=stdin,
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr
