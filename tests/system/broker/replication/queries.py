"""Asks one node of a cluster about its own state."""

from lab.cluster import Brokers
from tests.support.waiting import DEADLINE_S, wait_until


def problems(brokers: Brokers, name: str) -> str:
    return "; ".join(brokers.ask(name, "GET", "/health")[1]["problems"])


def until_held(brokers: Brokers, name: str, task_id: str) -> None:
    """Return once this node's own state has the task."""
    wait_until(
        lambda: brokers.ask(name, "GET", f"/tasks/{task_id}?consistency=local")[0] == 200,
        DEADLINE_S,
        what=lambda: f"the task at {name}",
    )
