"""Takes the screenshots for docs/operations/dashboard.md. `make pictures` runs it, in five minutes."""

import asyncio
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from playwright.sync_api import Browser, FloatRect

from benchmarks.workflows.connection import connected
from lab.processes import start_worker
from tests.support.paths import ROOT
from tests.support.waiting import wait_until
from tests.system.broker.api.dashboard import shop
from tests.system.broker.api.dashboard.site import Site, Tab, browsing, serving

PAGES = {
    "overview": "/",
    "tasks": "/tasks",
    "task": "/tasks/{task_id}",
    "workers": "/workers",
    "queues": "/queues",
    "dlq": "/dlq",
    "cluster": "/cluster",
}
WINDOW = {"width": 1280, "height": 800}
HEIGHT_MIN, SHORT, TALL = 300, 540, 800
"""Screenshots are cropped to the page's height, within these bounds."""
BOTTOM = "() => document.querySelector('main').lastElementChild.getBoundingClientRect().bottom + 24"
NEUTRAL = """(root) => {
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    while (texts.nextNode())
        texts.currentNode.nodeValue = texts.currentNode.nodeValue.replaceAll(root, '/srv/tq');
}"""
"""Replaces the checkout's path in tracebacks."""
WORKERS = {
    "web-1": ("--queues", "mail,payments,reports", "--concurrency", "14"),
    "media-1": ("--queues", "photos", "--concurrency", "6"),
}
START_S = 15
"""Time for the broker and workers to start before the hour begins."""


def main() -> int:
    """Write one picture a page into the directory named on the command line."""
    directory = Path(sys.argv[1])
    directory.mkdir(parents=True, exist_ok=True)
    present_ms = round((time.time() + START_S + shop.HISTORY_S) * 1000)
    broker = (sys.executable, "-m", shop.__name__, str(present_ms))
    with (
        tempfile.TemporaryDirectory() as scratch,
        serving(Path(scratch), command=broker) as site,
        connected(shop.app, site.address),
    ):
        # On the fast clock, frequent heartbeats would all arrive late.
        with working(site, shop.TIME_SCALE, heartbeat_s=3600):
            asyncio.run(shop.run_hour(present_ms))
        with working(site, 1, heartbeat_s=1), browsing() as browser:
            picture(browser, site, directory, submit_latest(site))
    return 0


@contextmanager
def working(site: Site, time_scale: int, *, heartbeat_s: int) -> Iterator[None]:
    with ExitStack() as stack:
        for name, flags in WORKERS.items():
            worker = start_worker(
                site.directory,
                site.address,
                *(f"{shop.__name__}:app", *flags, "--heartbeat-interval", str(heartbeat_s)),
                *("--graceful-shutdown-timeout", "1"),
                name=name,
                python_path=ROOT,
                env={shop.SCALE_VARIABLE: str(time_scale)},
            )
            stack.enter_context(worker).wait_for_event("ready")
        yield


def submit_latest(site: Site) -> str:
    """Leave tasks in most states, and return the id of a dead letter that was retried."""
    urgent = shop.send_email.options(
        priority="high", max_retries=2, retry=["0.5s"], metadata={"tenant": "acme"}
    )
    failed = urgent.send("ada@example.org", 47_110, failure_rate=1)
    shop.build_report.send_many([("2030-01",), ("2030-02",)])
    shop.send_email.options(delay="2h").send_many([(f"reader{n}@example.org", n) for n in range(12)])
    site.client.pause_queue("newsletter", "the provider is down")
    newsletter = shop.send_email.options(queue="newsletter")
    newsletter.send_many([(f"reader{n}@example.org", n) for n in range(40)])
    shop.resize_photo.send_many([(f"products/{n}.jpg", 1280) for n in range(4_000, 4_120)])
    for order in range(47_111, 47_115):
        shop.charge_card.send(order, "EUR")
        shop.send_email.send(f"customer{order % 977}@example.org", order)
        shop.resize_photo.send(f"reviews/{order}.jpg", 640)
    site.wait_for_status("dead_letter", failed.id)
    wait_until(lambda: all(worker.memory_bytes for worker in site.client.workers()), what="no heartbeats")
    return failed.id


def picture(browser: Browser, site: Site, directory: Path, task_id: str) -> None:
    tab = Tab(browser, site.origin, viewport=WINDOW, color_scheme="light")
    for name, path in PAGES.items():
        tab.open(path.format(task_id=task_id), name)
        tab.wait_for("() => document.body.dataset.live === 'live'")
        tab.page.evaluate(NEUTRAL, str(ROOT))
        bottom = int(tab.page.evaluate(BOTTOM))
        height = min(max(bottom, HEIGHT_MIN), TALL if name in ("overview", "task") else SHORT)
        clip: FloatRect = {"x": 0, "y": 0, "width": WINDOW["width"], "height": height}
        tab.page.screenshot(path=directory / f"dashboard-{name}.png", clip=clip)
    tab.close()


if __name__ == "__main__":
    raise SystemExit(main())
