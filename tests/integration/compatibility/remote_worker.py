"""Runs tasks in this process against a real broker, with this tree or an earlier release."""

from types import SimpleNamespace

from tq.testing.app_under_test import AppUnderTest


def remote_worker(address, clock):
    broker = SimpleNamespace(
        address=address,
        clock=clock,
        next_timer_ms=lambda: None,
        is_unfinished=lambda _: False,
        has_tasks=lambda *_: True,
    )
    return AppUnderTest(broker)
