"""Lets a durable run check its sends, signals and asks that have no step or key, before they are made.

Each function raises Suspended if a replay would repeat the call.
"""

from tq.app.running import RUNNING


def note_plain_send(sent: str) -> None:
    """Let a durable run check a send that has neither a given id nor a `unique_ttl`, which a replay
    repeats.
    """
    if (task := RUNNING.get(None)) is not None:
        task.note_plain_send(f"sends {sent}", "ctx.send(name, task.s(...))")


def note_signal(name: str, key: str | None) -> None:
    if key is None and (task := RUNNING.get(None)) is not None:
        task.note_plain_send(f"signals {name!r:.80}", "ctx.send_signal(name, to, signal, value)")


def note_ask(key: str | None) -> None:
    if key is None and (task := RUNNING.get(None)) is not None:
        task.note_plain_send("asks another task", "ctx.step(name, handle.ask, signal, value)")
