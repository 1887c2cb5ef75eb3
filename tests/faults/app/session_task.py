"""The session that callers ask during the campaign. It writes each handling of a message to a ledger."""

import json
import secrets
import threading
from pathlib import Path

import tq

IDLE_SECONDS = 1.5
CLOSING_SECONDS = 0.3
"""How long a closed session lives on, so that callers meet it."""
WORK_SECONDS = 0.1
MESSAGES_PER_ROUND = 3


def declare(app):
    @app.task(name="session", unique="{user}", max_retries=15, retry=tq.Retry(base="500ms"), keep_warm="5s")
    def session(user: str, ledger: str, handled: int = 0) -> int:
        ctx = tq.current()
        for position in range(handled, handled + MESSAGES_PER_ROUND):
            message = ctx.receive("next", {"say": str}, timeout=IDLE_SECONDS, close=True)
            if message is None:
                ctx.sleep("closing", CLOSING_SECONDS)
                return position
            handling = ctx.step(f"handle {position}", handle, ledger, message.value, position)
            if message.value.endswith("?"):
                message.reject(json.dumps(handling))
            else:
                message.reply(handling)
        return ctx.continue_as_new(user, ledger, handled + MESSAGES_PER_ROUND)

    return session


def handle(ledger, text, position):
    """Each execution has its own receipt, so an answer shows which one was saved."""
    ctx = tq.current()
    handling = {
        "text": text,
        "task_id": ctx.task_id,
        "position": position,
        "attempt": ctx.attempt,
        # A warm wait that gets no outcome ends the run, so any time in one shows that this run has continued.
        "was_warm": ctx._running.warmth is not None and ctx._running.warmth.waited_ms > 0,
        "receipt": secrets.token_hex(4),
    }
    with Path(ledger).open("a") as file:
        file.write(f"{json.dumps(handling)}\n")
    threading.Event().wait(WORK_SECONDS)
    return handling
