"""Drives the system's Firefox through WebDriver BiDi. Playwright drives only its own build."""

import json
import shutil
import subprocess
from contextlib import contextmanager
from itertools import count

from websockets.sync.client import connect

from tests.support.waiting import DEADLINE_S, wait_until

PREFERENCES = 'user_pref("network.dns.disabled", true);\n'
"""It reaches only the addresses that a test gives it."""


class Firefox:
    def __init__(self, socket):
        self.errors = []
        self._socket = socket
        self._ids = count(1)
        self._send("session.new", capabilities={})
        self._send("session.subscribe", events=["log.entryAdded"])
        self._context = self._send("browsingContext.create", type="tab")["context"]

    def _send(self, method, **parameters):
        number = next(self._ids)
        self._socket.send(json.dumps({"id": number, "method": method, "params": parameters}))
        while (message := json.loads(self._socket.recv(DEADLINE_S))).get("id") != number:
            if message["params"].get("level") == "error":
                self.errors.append(message["params"]["text"])
        assert message["type"] == "success", message
        return message["result"]

    def open(self, url):
        self._send("browsingContext.navigate", context=self._context, url=url, wait="complete")

    def _evaluate(self, selector, script):
        """Wait for the element, and return the script's value for it, which must be true."""
        call = f"((found) => found && ({script}))(document.querySelector({json.dumps(selector)}))"

        def value():
            reply = self._send(
                "script.evaluate", expression=call, target={"context": self._context}, awaitPromise=False
            )
            return reply["result"].get("value")

        return wait_until(value, what=f"there is no {selector}")

    def text(self, selector):
        return self._evaluate(selector, "found.textContent")

    def click(self, selector):
        self._evaluate(selector, "found.click(), true")


@contextmanager
def firefox(profile):
    path = shutil.which("firefox-esr") or shutil.which("firefox")
    assert path, "this test needs Firefox; `make firefox` installs it"
    profile.mkdir()
    (profile / "user.js").write_text(PREFERENCES)
    command = [path, "--headless", "--no-remote", "--profile", profile, "--remote-debugging-port=0"]
    server = profile / "WebDriverBiDiServer.json"
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            text = wait_until(lambda: server.exists() and server.read_text(), what="Firefox does not start")
            with connect("ws://{ws_host}:{ws_port}/session".format(**json.loads(text)), proxy=None) as socket:
                yield Firefox(socket)
        finally:
            process.terminate()
