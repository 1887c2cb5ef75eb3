"""The dead-letter grouper, with rows that change between scan steps."""

from collections.abc import Callable, Sequence

import pytest

from tests.integration.broker.engine.harness import FakePeer
from tq.broker.engine.queries import dead_letters
from tq.broker.engine.queries.dead_letters import DeadLetterGrouper, DeadLetterRow
from tq.broker.machine.ready_queue import ReadyQueue
from tq.errors import TqError
from tq.messages import DeadLetters, GroupDeadLetters, Reply

ROWS = [DeadLetterRow(seq, bytes(16), 1, 1_000, "fatal: x", "fatal: x") for seq in (2, 1)]


class Rows:
    """A synchronous in-memory DeadLetterScanner that records the queue types of each full-scan step."""

    def __init__(self, left: list[DeadLetterRow]) -> None:
        self.left = left
        self.fully_scanned: list[list[int]] = []
        self.after_walk: Callable[[], None] = lambda: None

    def queue_types(self, scope: GroupDeadLetters) -> list[ReadyQueue]:
        return [ReadyQueue(1, "default", "echo")] if self.left else []

    def total(self, scope: GroupDeadLetters) -> int:
        return len(self.left)

    def walk(
        self,
        scope: GroupDeadLetters,
        cursor: int,
        take: Callable[[list[DeadLetterRow] | TqError], bool],
        peer: object,
    ) -> None:
        rows = list(self.left)
        self.after_walk()
        take(rows)

    def step(
        self,
        queue_types: Sequence[int],
        cursor: int,
        done: Callable[[list[DeadLetterRow] | TqError], None],
        peer: None,
    ) -> None:
        self.fully_scanned.append(list(queue_types))
        done([row for row in self.left if not cursor or row.seq < cursor])


@pytest.fixture(autouse=True)
def _few(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scan two rows per step and before the first reply."""
    monkeypatch.setattr(dead_letters, "STEP_ROWS", 2)
    monkeypatch.setattr(dead_letters, "QUICK_ROWS", 2)


def asked(groups: DeadLetterGrouper) -> DeadLetters:
    replies: list[Reply | TqError] = []
    groups.get_groups(FakePeer(), GroupDeadLetters(), replies.append)
    (reply,) = replies
    assert isinstance(reply, DeadLetters)
    return reply


def groups_over(rows: Rows) -> DeadLetterGrouper:
    queue_types = {1: ReadyQueue(1, "default", "echo")}
    return DeadLetterGrouper(rows, queue_types, lambda: 0, lambda seconds, then: then())  # type: ignore[arg-type]


def test_no_full_scan_when_all_rows_were_removed_since_the_last() -> None:
    rows = Rows(ROWS)
    groups = groups_over(rows)
    asked(groups)
    assert asked(groups).total == 2
    assert rows.fully_scanned
    rows.left, rows.fully_scanned = [], []

    assert asked(groups) == DeadLetters((), 0, 0)
    assert rows.fully_scanned == []

    rows.left = ROWS
    asked(groups)
    assert rows.fully_scanned, "what came later is surveyed again"


def test_no_full_scan_when_all_rows_are_removed_during_the_quick_scan() -> None:
    rows = Rows(ROWS)
    rows.after_walk = lambda: setattr(rows, "left", [])

    assert asked(groups_over(rows)).scanned == 2
    assert rows.fully_scanned == []
