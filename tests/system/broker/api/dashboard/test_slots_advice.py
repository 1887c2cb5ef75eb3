"""The dashboard and tq-admin name the flag when a worker's fixed concurrency makes tasks wait."""

import subprocess

from lab.processes import program
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.broker.api.dashboard.site import WORKER, Site, Tab
from tq import Task

ADVICE = "1 worker has full slots and an idle CPU while tasks wait"


def shows_advice(site: Site, command: str) -> bool:
    arguments = [program("tq-admin"), "--broker-addr", site.address, command]
    shown = subprocess.run(arguments, capture_output=True, text=True, timeout=DEADLINE_S, check=True).stdout
    return ADVICE in shown and "a higher --concurrency" in shown


def test_the_advice_lasts_as_long_as_the_backlog(tab: Tab, site: Site) -> None:
    site.client.submit_tasks([Task("sleep", b"600")] * 6)

    tab.open("/", "overview")
    tab.find("health").get_by_text(f"{ADVICE}; start it with a higher --concurrency").wait_for()
    tab.find("health").get_by_role("link", name="1 worker").click()
    tab.find("notice-slots").get_by_text(ADVICE).wait_for()
    tab.page.get_by_role("row", name=WORKER).get_by_text("needs more").wait_for()
    # The advice lapses while the lease keeper holds the session of a worker that a busy machine has stalled.
    wait_until(lambda: shows_advice(site, "stats"))
    wait_until(lambda: shows_advice(site, "workers"))

    site.client.pause_queue("default")
    tab.find("notice-slots").wait_for(state="detached")
