"""A task that is running at the restore point, sends and emits after it, and outlives the restore.

It and the test tell each other how far they are by creating files.
"""

from pathlib import Path

import tq
from lab.processes import wait_until
from tq.app.tasks.function import Sender

STARTED, POINT_PASSED, SENT, RESTORED = "started", "point passed", "sent", "restored"
STREAM = ["before the restore point", "in the lost period", "after the restore"]
NOTES = 3
WAIT_SECONDS_MAX = 600


def expect_file(directory: Path, name: str) -> None:
    wait_until((directory / name).exists, WAIT_SECONDS_MAX, what=lambda: f"no file {name!r}", every=0.1)


def declare(app: tq.App) -> tuple[Sender[[str], list[str]], Sender[[int], int]]:
    @app.task(name="restores.note")
    def note(number: int) -> int:
        return number

    @app.task(name="restores.survive", max_retries=0, timeout=3 * WAIT_SECONDS_MAX)
    def survive(path: str) -> list[str]:
        ctx, directory = tq.current(), Path(path)
        ctx.emit(STREAM[0])
        ctx.step("start", (directory / STARTED).touch)
        expect_file(directory, POINT_PASSED)
        ctx.emit(STREAM[1])
        note_ids = ctx.step("send", lambda: [str(note.send(number).id) for number in range(NOTES)])
        (directory / SENT).touch()
        expect_file(directory, RESTORED)
        ctx.emit(STREAM[2])
        return note_ids

    return survive, note
