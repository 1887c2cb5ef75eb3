"""The Schedules page."""

from tests.support.waiting import wait_until
from tq import Task

NAME = "<b>report</b>/42"


def test_schedule_is_shown_run_paused_and_resumed(tab, site):
    schedules = site.client.schedules
    schedules.set(NAME, Task("echo"), cron="0 9 1 1 *", tz="Asia/Tokyo")
    schedules.set("poll-feeds", Task("echo"), every="1s")
    tab.open("/schedules", "schedules")
    row = tab.row("schedules", NAME)
    assert NAME in row.inner_text() and "Asia/Tokyo" in row.inner_text()

    row.get_by_text("Run now").click()
    tab.confirm()
    row.locator("a [data-status=completed]").wait_for()
    assert len(schedules.get(NAME).runs) == 1

    row.get_by_role("button", name="Pause").click()
    row.locator("[data-status=paused]").wait_for()
    assert schedules.get(NAME).paused
    row.get_by_role("button", name="Resume").click()
    wait_until(lambda: not schedules.get(NAME).paused, what="it stays paused")
