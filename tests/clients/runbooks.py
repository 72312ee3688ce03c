"""Runs the `sh` blocks of a manual page as they are printed."""

import os
import re
import subprocess

from servers import REPOSITORY, program_of


class Runbook:
    def __init__(self, page, directory, program=None, **variables):
        text = (REPOSITORY / "docs" / "operating" / page).read_text()
        self.blocks = {
            section.split("\n")[0]: re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
            for section in re.split(r"\n#{2,3} ", text)
        }
        self.directory, self.variables = directory, variables
        self.program = program or program_of("holdfast")
        self.unrun = {(title, n) for title, found in self.blocks.items() for n in range(len(found))}

    def substitute(self, example, value):
        """Replaces an example value in the commands, as a reader would."""
        assert any(example in "".join(blocks) for blocks in self.blocks.values()), example
        for blocks in self.blocks.values():
            blocks[:] = [block.replace(example, value) for block in blocks]

    def start(self, title, block=0, line=None, terminal=None, **variables):
        self.unrun.discard((title, block))
        script = f'holdfast() {{ command "{self.program}" "$@"; }}\n'
        if terminal:
            # The first terminal that a session leader opens becomes its /dev/tty.
            script += f"exec <{terminal}\n"
        commands = self.blocks[title][block]
        script += commands if line is None else commands.splitlines()[line]
        return subprocess.Popen(
            ["bash", "-eu", "-o", "pipefail", "-c", script],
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

    def enter_keys(self, keys, title, block=0, **variables):
        """Runs a command once for each key, typed on a terminal. Returns the last output."""
        for key in keys:
            keyboard, terminal = os.openpty()
            try:
                os.write(keyboard, f"{key}\n".encode())
                output = self.run(title, block, terminal=os.ttyname(terminal), **variables)
            finally:
                os.close(keyboard)
                os.close(terminal)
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
