"""The reference application streams a summary to a real browser."""

import random
import sys
import threading
from contextlib import ExitStack, closing
from uuid import uuid4

import httpx
from playwright.sync_api import expect

from examples.document_pipeline.fake_vendor import FakeVendor
from lab.ports import ReservedPort
from lab.processes import READY_SECONDS_MAX, Process, start_worker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.broker.api.dashboard.site import Tab, browsing, serving

MARKUP = "<img src=x onerror=hacked=1>"
PAGES = [f"first {MARKUP}", "second page", "third page"]


class GatedVendor(FakeVendor):
    """Writes one word for each permit, and breaks off at the word after `is_breaking` is set."""

    def __init__(self):
        super().__init__(random.Random(1), flakiness=0, latency_seconds=0)
        self.permits, self.is_breaking = threading.Semaphore(0), False

    def summarize(self, text, client):
        for word in super().summarize(text, client):
            self.permits.acquire(timeout=DEADLINE_S)
            if self.is_breaking:
                self.is_breaking = False
                raise ConnectionAbortedError
            yield word


def test_a_browser_follows_a_summary_through_a_lost_connection_a_retry_and_a_stop(tmp_path):
    vendor = GatedVendor()
    with ExitStack() as stack:
        site, port = stack.enter_context(serving(tmp_path)), stack.enter_context(ReservedPort()).number
        env = {
            "PYTHONPATH": str(ROOT),
            "TQ_BROKER_ADDR": site.address,
            "DATABASE_URL": f"sqlite:///{tmp_path}/documents.db",
            "VENDOR_URL": stack.enter_context(vendor.serve()),
            "TASK_KEY": "ab" * 32,
        }

        def start_web(name):
            command = [
                sys.executable,
                "-m",
                "uvicorn",
                "examples.document_pipeline.web:api",
                f"--port={port}",
            ]
            log = tmp_path / name
            web = stack.enter_context(Process(command, log_path=log, env=env, directory=tmp_path))
            wait_until(lambda: "Uvicorn running" in log.read_text(), READY_SECONDS_MAX, what=web.log_tail)
            return web

        def wait_for_text(selector, text):
            expect(tab.page.locator(selector)).to_have_text(text, timeout=DEADLINE_S * 1000)

        web = start_web("web-1.log")
        stack.enter_context(
            start_worker(tmp_path, site.address, "examples.document_pipeline.tasks:app", env=env)
        )
        origin, path = f"http://127.0.0.1:{port}", f"/tenants/acme/documents/{uuid4()}"
        httpx.put(origin + path, json={"pages": PAGES}, timeout=DEADLINE_S).raise_for_status()
        tab = stack.enter_context(closing(Tab(stack.enter_context(browsing()), origin)))
        tab.may_fail = True
        tab.page.goto(f"{origin}{path}/summary")

        vendor.permits.release()
        wait_for_text("#summary", "Page 1: first")
        wait_for_text("#status", "page 1 of 3")

        web.kill()
        vendor.permits.release(4)
        start_web("web-2.log")
        wait_for_text("#summary", f"Page 1: first {MARKUP} Page 2: second")

        vendor.is_breaking = True
        vendor.permits.release()
        wait_for_text("#summary", f"Page 1: first {MARKUP} Page 2:")

        with tab.page.expect_response("**/stop", timeout=DEADLINE_S * 1000):
            tab.page.get_by_role("button", name="Stop").click()
        vendor.permits.release(2)
        wait_for_text("#status", "Done")
        wait_for_text("#summary", f"Page 1: first {MARKUP} Page 2: second page")
        tab.check()

        events = f"{origin}{path}/summary/events"
        assert httpx.get(events.replace("acme", "other"), timeout=DEADLINE_S).status_code == 404
        assert httpx.get(events, headers={"Last-Event-ID": "x"}, timeout=DEADLINE_S).status_code == 422
