"""The cluster page against three real brokers."""

from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import Browser, Locator

from tests.support.brokers import start_cluster
from tests.system.broker.api.dashboard.site import Tab

SOON_MS = 30_000
"""Covers a 10 s step-down, a 2 s polling interval and a slow browser."""


def has_role(tab: Tab, node: str, role: str) -> Locator:
    return tab.row("members", node).locator(f"[data-status={role}]")


def test_leadership_transfer_and_node_failures(browser: Browser, tmp_path: Path) -> None:
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        first = brokers.wait_for_leader()
        second, third = brokers.followers()
        # Use a follower, which forwards the transfer request.
        tab = Tab(browser, f"http://{brokers.api_address(third, 'rest')}")
        stack.callback(tab.close)
        tab.may_fail = True  # between two leaders the node's health is a 503
        tab.open("/cluster", "cluster")
        has_role(tab, first, "leader").wait_for()
        assert sorted(tab.rows("members")) == ["n1", "n2", "n3"]
        assert tab.row("members", first).locator("[data-test=transfer]").is_disabled()

        tab.row("members", third).locator("[data-test=transfer]").click()
        tab.confirm()

        has_role(tab, third, "leader").wait_for()
        has_role(tab, first, "follower").wait_for()
        assert brokers.members(second)[third]["role"] == "leader"
        for node in (first, second, third):
            assert tab.row("members", node).locator("[data-test=commit-lag]").inner_text().isdigit()

        brokers.kill(first)
        has_role(tab, first, "unreachable").wait_for()
        assert tab.row("members", first).locator("[data-test=transfer]").count() == 0
        tab.open("/", "overview")
        tab.find("health").get_by_text(f"Node {first} is unreachable").wait_for()
        assert f"2 of 3 nodes, led by {third}" in tab.find("health").inner_text()

        brokers.kill(second)
        without_a_quorum(tab, (first, second))

        brokers.restart(first)
        tab.find("leaderless").wait_for(state="detached")
        tab.find("transfer").first.wait_for()
        tab.check()


def without_a_quorum(tab: Tab, stopped: tuple[str, str]) -> None:
    """Check that the last node reports the lost quorum on every page, also after a reload."""
    tab.find("leaderless").get_by_text("there is no leader").wait_for(timeout=SOON_MS)
    tab.find("health").get_by_text("no quorum: 2 are needed").wait_for(timeout=SOON_MS)
    assert tab.find("live").inner_text() == "No leader"
    tab.page.reload()
    tab.find("health").get_by_text("no quorum: 2 are needed").wait_for(timeout=SOON_MS)
    for node in stopped:
        assert f"Node {node} is unreachable" in tab.find("health").inner_text()
    tab.open("/tasks")
    tab.find("unreadable").wait_for(timeout=SOON_MS)
    assert tab.find("error").count() == 0

    tab.open("/cluster", "cluster")
    has_role(tab, stopped[0], "unreachable").wait_for()
    assert tab.find("transfer").count() == 0
    assert "unknown" in tab.row("members", stopped[0]).locator("td").nth(2).inner_text()
