"""Notes the sends and signals that nothing deduplicates, so that a run can warn when it has repeated one."""

from __future__ import annotations

from tq.app.running import RUNNING


def note_plain_send(sent: str) -> None:
    """Call for a task or workflow that has neither a given id nor a unique key."""
    if (task := RUNNING.get(None)) is not None and task.delivery.saved_steps:
        task._note_plain_send(f"sends {sent}", "ctx.send(name, task.s(...))")


def note_signal(name: str, key: str | None) -> None:
    if key is None and (task := RUNNING.get(None)) is not None and task.delivery.saved_steps:
        task._note_plain_send(f"signals {name!r:.80}", "ctx.send_signal(name, to, signal, value)")
