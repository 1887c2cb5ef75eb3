"""A real broker, worker and browser, and a tab that records errors and third-party requests."""

import json
import os
import shutil
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from playwright.sync_api import Browser, ConsoleMessage, Locator, Page, sync_playwright

from lab.processes import Process, start_worker
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Breaker, Cause, Client, Rate
from tq.messages import Claim, Deregister, Register, Settle, SettleItem
from tq.model import ids

WORKER = "worker-1"
NETWORK_ERRORS = ("Failed to load resource", "WebSocket connection to")
"""Chromium's own console messages for failed requests. Allowed only when `Tab.may_fail` is set."""


@dataclass
class Site:
    """A running broker and its client. `key` is the API key for REST, if any."""

    directory: Path
    broker: Process
    origin: str
    address: str
    client: Client
    key: str = ""

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request under /api/v1 and return the parsed response."""
        headers = {"Content-Type": "application/json"}
        if self.key:
            headers["Authorization"] = f"Bearer {self.key}"
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.origin}/api/v1{path}", data, headers, method=method)
        with urllib.request.urlopen(request, timeout=DEADLINE_S) as answer:
            text = answer.read()
        return json.loads(text) if text else None

    def status(self, task_id: str) -> str:
        return str(self.client.get_task(task_id).status)

    def dead_letter_groups(self, *texts: str) -> list[Any]:
        """Return the groups once each text is in one's error. The broker caches them for a moment."""

        def find() -> list[Any] | None:
            groups: list[Any] = self.call("GET", "/dead-letters")["groups"]
            return groups if all(any(text in one["error"] for one in groups) for text in texts) else None

        return wait_until(find, what=f"no groups have {texts}")

    def wait_for_status(self, status: str, *task_ids: str) -> None:
        """Return once all these tasks have this status."""
        for task_id in task_ids:
            wait_until(lambda: self.status(task_id) == status, what=f"task {task_id} is not {status}")  # noqa: B023


@contextmanager
def serving(
    directory: Path, *arguments: str, key: str = "", config: str = "", command: Sequence[str] = ()
) -> Iterator[Site]:
    """A broker. arguments: more flags of tq-broker. config: text of a configuration file."""
    if config:
        (directory / "tq.yaml").write_text(config)
        arguments = (*arguments, "--config", str(directory / "tq.yaml"))
    with start_broker(directory, "--grpc-port", "null", *arguments, command=command) as broker:
        found = broker.wait_for_event("ready")["addresses"]
        assert isinstance(found, dict)
        with Client(str(found["tcp"]), api_key=key) as client:
            yield Site(directory, broker, f"http://{found['rest']}", str(found["tcp"]), client, key)


@contextmanager
def working(site: Site, name: str = WORKER, *arguments: str) -> Iterator[Process]:
    """A worker with the built-in handlers; killed at the end, whatever it runs."""
    env = {"TQ_API_KEY": site.key} if site.key else None
    flags = ("--heartbeat-interval", "1", "--concurrency", "4", *arguments)
    with start_worker(site.directory, site.address, *flags, name=name, env=env) as worker:
        worker.wait_for_event("ready")
        try:
            yield worker
        finally:
            worker.kill()


@contextmanager
def browsing() -> Iterator[Browser]:
    """Prefers the headless shell: the full browser renders its own toolbar for every new context."""
    path = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    assert path, "the dashboard's tests need Chromium; `make chromium` installs it"
    # Chromium's sandbox does not start for root; nothing but our own pages is opened.
    sandbox = ["--no-sandbox"] if os.geteuid() == 0 else []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=path, args=[*sandbox, "--disable-dev-shm-usage", "--disable-gpu"]
        )
        yield browser
        browser.close()


class Tab:
    """A browser tab. `check` fails on console errors, third-party requests and injected scripts."""

    def __init__(self, browser: Browser, origin: str, **context: Any) -> None:
        """context: as for Playwright's `new_context`."""
        self._context = browser.new_context(reduced_motion="reduce", **context)
        self._context.set_default_timeout(DEADLINE_S * 1000)
        self.page: Page = self._context.new_page()
        self.origin = origin
        self.may_fail = False
        """Set by tests that make requests fail on purpose."""
        self.requests: list[str] = []
        self.errors: list[str] = []
        self.page.on("request", lambda request: self.requests.append(request.url))
        self.page.on("console", self._on_console)
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))

    def _on_console(self, message: ConsoleMessage) -> None:
        if message.type not in ("error", "warning"):
            return
        if not (self.may_fail and message.text.startswith(NETWORK_ERRORS)):
            self.errors.append(message.text)

    def check(self) -> None:
        host = urlsplit(self.origin).netloc
        foreign = [
            url for url in self.requests if urlsplit(url).netloc != host and not url.startswith("data:")
        ]
        assert self.errors == []
        assert foreign == []
        assert self.page.evaluate("() => window.hacked") is None, "a script in the data was run"

    def delay_replies(self, delay_ms: int) -> None:
        """Make every reply of the API reach the page late."""
        self.page.add_init_script(f"""{{
            const send = window.fetch;
            const delay = () => new Promise((resolve) => setTimeout(resolve, {delay_ms}));
            window.fetch = (...given) => send(...given).finally(delay);
        }}""")

    def close(self) -> None:
        self._context.close()

    # Navigation

    def open(self, path: str, name: str = "") -> Locator:
        """Navigate and return `main` once it has rendered, optionally checking the page's name."""
        self.page.goto(self.origin + path)
        return self.shown(name)

    def shown(self, name: str = "") -> Locator:
        wanted = f'main[data-page="{name}"][aria-busy="false"]' if name else 'main[aria-busy="false"]'
        main = self.page.locator(wanted)
        main.wait_for()
        return main

    def chord(self, keys: str) -> None:
        """Type a shortcut of two keys with the page's clock stopped, so that it cannot expire."""
        self.page.evaluate("() => { const now = performance.now(); performance.now = () => now; }")
        self.page.keyboard.type(keys)
        self.page.evaluate("() => { delete performance.now; }")

    def find(self, test: str) -> Locator:
        """By its data-test."""
        return self.page.locator(f'[data-test="{test}"]')

    def row(self, table: str, row: str) -> Locator:
        return self.page.locator(f'table[data-test="{table}"] [data-id="{row}"]')

    def rows(self, table: str) -> list[str]:
        found = self.page.locator(f'table[data-test="{table}"] [data-id]')
        return [str(row.get_attribute("data-id")) for row in found.all()]

    def confirm(self, **fields: str) -> None:
        """Fill in and confirm the open dialog, then wait for it to close."""
        for name, value in fields.items():
            self.page.locator(f'dialog[open] [name="{name}"]').fill(value)
        self.page.locator('dialog[open] [data-test="confirm"]').click()
        self.page.locator("dialog[open]").wait_for(state="detached")

    def wait_for(self, script: str, argument: object = None) -> None:
        """Return once a script's value is true."""
        self.page.wait_for_function(script, arg=argument)


def labels(found: Sequence[Locator]) -> list[str]:
    return [one.inner_text().strip() for one in found]


def close_keys(site, name):
    """Pause the key `paused` and break the key `broken` of a limit, for an hour."""
    site.client.submit_task(name, b"", rate=Rate("9/s", "paused"), breaker=Breaker(1, "1h", "broken"))
    with Client(site.address) as worker:
        worker.call(Register(ids.new_id(), name, ("default",), (name,), 0))
        (task,) = worker.call(Claim(1)).tasks
        worker.call(Settle((SettleItem(*task[:2], Cause.ERROR, delay_ms=3_600_000, pause="*"),)))
        worker.call(Deregister())


def finished(tab: Tab, run: int = 1) -> int:
    """Wait for the tab's n-th bulk action and return how many tasks it changed."""
    panel = tab.find("progress").nth(run - 1)
    wait_until(lambda: panel.get_attribute("data-state") == "done", what="the run does not end")
    return int(panel.get_attribute("data-done") or -1)


def enter_key(tab: Tab, token: str) -> None:
    tab.page.locator('dialog[data-test="key"][open] [name="key"]').fill(token)
    tab.page.locator('dialog[data-test="key"][open] [data-test="confirm"]').click()


def lose_reply(tab, pattern, meanwhile=lambda: None):
    """The next matching request reaches the broker, but its response does not reach the page."""

    def lose(route):
        route.fetch()
        meanwhile()
        route.abort()

    tab.page.route(pattern, lose, times=1)
