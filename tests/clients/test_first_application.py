"""Runs docs/first-application.md as it is printed."""

import re
import subprocess
import sys

import hvac
import pytest
from runbooks import Runbook
from servers import REPOSITORY, program_of, start_process
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("a command of holdfast")


@pytest.fixture
def exported(tmp_path):
    """The variables that a running `holdfast dev` has printed."""
    log = tmp_path / "log"
    with log.open("wb") as output:
        process = start_process([program_of("holdfast"), "dev"], output)
    try:
        await_that("the token", lambda: re.search(r"BAO_TOKEN=.*\n", log.read_text()), seconds=120)
        yield dict(re.findall(r"(BAO_ADDR|BAO_TOKEN)='?([^\s']+)", log.read_text()))
    finally:
        process.terminate()
        process.wait(60)


def test_application_reads_only_its_secret(exported, tmp_path):
    page = Runbook("../first-application.md", tmp_path, **exported)
    page.run("Store the secret and grant access")
    page.run("Give the application a login")
    text = (REPOSITORY / "docs/first-application.md").read_text()
    (program,) = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    tokenless = {"BAO_ADDR": exported["BAO_ADDR"], "HOME": str(tmp_path)}
    command = [sys.executable, "-c", program]
    printed = subprocess.check_output(command, env=tokenless, cwd=tmp_path, text=True, timeout=60)
    assert printed == "correct-horse\n"

    client = hvac.Client(exported["BAO_ADDR"], token="")
    client.auth.approle.login(*((tmp_path / it).read_text() for it in ("role-id", "secret-id")))
    assert client.auth.token.renew_self()["auth"]["lease_duration"] == 3600
    with pytest.raises(hvac.exceptions.Forbidden):
        client.write_data("apps/data/web/db", data={"data": {"password": "changed"}})
    with pytest.raises(hvac.exceptions.Forbidden):
        client.read("apps/data/billing/db")
