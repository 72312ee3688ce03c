"""Headless Chromium, driven over WebDriver. Tests get one from the `browser` fixture."""

import base64
import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import requests
from servers import free_port
from waiting import await_that

ARGUMENTS = [
    "--headless",
    "--no-sandbox",  # The sandbox refuses to run as root.
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-pipe",
    "--window-size=1240,900",
]

TAB, ENTER, ESCAPE = "\ue004", "\ue007", "\ue00c"


def command(url: str, /, **parameters: Any) -> Any:
    response = requests.post(url, json=parameters, timeout=120)
    assert response.ok, response.text
    return response.json()["value"]


class Browser:
    """One tab. Selectors are CSS."""

    def __init__(self, session: str) -> None:
        self.session = session

    def open(self, url: str) -> None:
        command(f"{self.session}/url", url=url)

    def reload(self) -> None:
        command(f"{self.session}/refresh")

    def evaluate(self, expression: str, *arguments: Any) -> Any:
        script = f"return ({expression})"
        return command(f"{self.session}/execute/sync", script=script, args=arguments)

    def each(self, selector: str, expression: str) -> list[Any]:
        """A JavaScript expression's value for every matching element `e`."""
        elements = "[...document.querySelectorAll(arguments[0])]"
        return self.evaluate(f"{elements}.map(e => {expression})", selector)

    def texts(self, selector: str) -> list[str]:
        return self.each(selector, "e.textContent")

    def boxes(self, selector: str) -> list[dict[str, float]]:
        return self.each(selector, "e.getBoundingClientRect().toJSON()")

    def element(self, selector: str) -> str:
        """The WebDriver URL of the first match."""
        found = command(f"{self.session}/element", using="css selector", value=selector)
        (element,) = found.values()
        return f"{self.session}/element/{element}"

    def click(self, selector: str) -> None:
        command(f"{self.element(selector)}/click")

    def fill(self, selector: str, text: str) -> None:
        """Replaces an input's value by typing. For a file input, `text` is a path."""
        element = self.element(selector)
        command(f"{element}/clear")
        command(f"{element}/value", text=text)

    def send(self, selector: str, path: str) -> None:
        """Chooses a file in a hidden file input, which `fill` cannot clear."""
        command(f"{self.element(selector)}/value", text=path)

    def press(self, keys: str) -> None:
        """Sends keystrokes to whatever has the focus."""
        strokes = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        keyboard = {"type": "key", "id": "keyboard", "actions": strokes}
        command(f"{self.session}/actions", actions=[keyboard])

    @contextlib.contextmanager
    def popup(self) -> Iterator[None]:
        """Directs commands to the window that the tab has opened."""

        def get(path: str) -> Any:
            return requests.get(f"{self.session}/{path}", timeout=120).json()["value"]

        tab = get("window")
        (popup,) = await_that("a popup", lambda: set(get("window/handles")) - {tab})
        command(f"{self.session}/window", handle=popup)
        try:
            yield
        finally:
            command(f"{self.session}/window", handle=tab)

    def devtools(self, method: str, **parameters: Any) -> Any:
        return command(f"{self.session}/goog/cdp/execute", cmd=method, params=parameters)

    def clipboard(self) -> str:
        permissions = ["clipboardReadWrite", "clipboardSanitizedWrite"]
        self.devtools("Browser.grantPermissions", permissions=permissions)
        return self.evaluate("navigator.clipboard.readText()")

    def errors(self) -> list[str]:
        """Console errors since the last call, including blocked and failed requests."""
        entries = command(f"{self.session}/se/log", type="browser")
        return [entry["message"] for entry in entries if entry["level"] == "SEVERE"]

    def screenshot(self, path: Path) -> None:
        """Saves the whole page as a PNG."""
        image = self.devtools("Page.captureScreenshot", captureBeyondViewport=True)
        path.write_bytes(base64.b64decode(image["data"]))


@contextlib.contextmanager
def chromium(profile: Path) -> Iterator[Browser]:
    # With port 0, chromedriver picks a free IPv6 port and exits if that is taken on IPv4.
    port = free_port()
    program = ["chromedriver", f"--port={port}"]
    with subprocess.Popen(program, stdout=subprocess.PIPE, start_new_session=True) as driver:
        try:
            started = any(b"started successfully" in line for line in driver.stdout)
            assert started, "chromedriver did not start"
            url = f"http://127.0.0.1:{port}/session"
            options = {"goog:chromeOptions": {"args": [*ARGUMENTS, f"--user-data-dir={profile}"]}}
            session = command(url, capabilities={"alwaysMatch": options})["sessionId"]
            yield Browser(f"{url}/{session}")
            requests.delete(f"{url}/{session}", timeout=120)
        finally:
            os.killpg(driver.pid, signal.SIGKILL)
