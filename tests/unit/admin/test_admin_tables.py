"""Tables are complete and aligned, and never interpret task data as markup or escape codes."""

import pytest

from tests.unit.admin.rendering import ID_TEXT, NOW_MS, TASK_ID, task, text_of
from tq.admin.output import tables
from tq.admin.output.model import Grid, Styled, TextBlock, TypeName
from tq.messages import (
    BackedUp,
    Cluster,
    DeadLetterGroup,
    DeadLetters,
    Health,
    Member,
    QueueStats,
    Stats,
    TaskPage,
    Workers,
    WorkerView,
)
from tq.model.task import CANCELLED, DEAD_LETTER, LIVE_STATES, STATUS_OF_STATE, Attempt, Cause


def test_a_list_shows_ids_in_full_even_where_the_screen_is_narrow() -> None:
    page = TaskPage((task(task_type="t" * 50),), 7, 100, 0, 42)

    shown = text_of(tables.of_page(page, NOW_MS), width=60)

    assert ID_TEXT in shown
    assert "1 of 7 tasks; next page: --cursor 42" in shown


def test_a_list_shows_ages_and_why_tasks_wait() -> None:
    shown = text_of(tables.of_page(TaskPage((task(),), 1, 100, 0, 0), NOW_MS))
    assert "3m 12s" in shown
    assert "waits for a worker" in shown
    assert "--cursor" not in shown


@pytest.mark.parametrize(
    "reason",
    ["failed 4 of 4 times; the last time: KeyError: 7", "KeyError: 7\n\nTraceback (most recent call"],
)
def test_a_list_shows_the_error_of_a_dead_letter(reason: str) -> None:
    dead = task(state=DEAD_LETTER, state_reason=reason, worker_id="w1")
    row = text_of(tables.of_page(TaskPage((dead,), 1, 100, 0, 0), NOW_MS)).splitlines()[1]
    assert row.rstrip().endswith("  KeyError: 7")


def test_columns_are_aligned() -> None:
    lines = text_of([Grid(("A", ">N"), [("x", "1"), ("long", "1000")])]).splitlines()
    assert [line.rstrip() for line in lines] == ["A        N", "x        1", "long  1000"]


def test_colours_are_for_terminals_only() -> None:
    view = tables.of_health(Health("degraded", True, "n", 0, 0, "strict", ("the disk is slow",)))
    assert "\x1b[" not in text_of(view)
    assert "\x1b[" in text_of(view, is_terminal=True)
    assert "the disk is slow" in text_of(view)


@pytest.mark.parametrize("evil", ["[red]boo[/red]", "\x1b[2Jboo", "boo\nforged line", "\x9b31mboo", "‮boo"])
def test_a_clients_text_is_neither_markup_nor_escape_codes(evil: str) -> None:
    page = TaskPage((task(task_type=evil, queue=evil, state_reason=evil),), 1, 100, 0, 0)

    shown = text_of(tables.of_page(page, NOW_MS))

    assert shown.count("boo") == 3
    assert len(shown.splitlines()) == 4
    assert not {"\x1b", "\x9b", "‮"} & set(shown)
    assert "[red]" in shown or "red" not in evil


def test_a_task_shows_attempts_error_payload_and_result() -> None:
    attempts = (
        Attempt(1, "w1", 5, NOW_MS - 10_000, NOW_MS - 8_000, Cause.ERROR, "Traceback:\nValueError: no"),
        Attempt(2, "w2", 9, NOW_MS - 1_000),
    )
    view = tables.of_task(
        task(attempts=attempts, error="Traceback:\nValueError: no", payload=b'{"a":1}', result=b"\xc1"),
        NOW_MS,
    )

    shown = text_of(view)

    for part in (
        "w1",
        "2s",
        "error",
        "ValueError: no",
        "running",
        'payload, 7 B\n{\n  "a": 1\n}',
        "result, 1 B\nc1",
    ):
        assert part in shown
    assert "unique key" not in shown


def test_every_status_a_task_can_have_has_a_colour() -> None:
    assert {STATUS_OF_STATE[state] for state in LIVE_STATES} <= set(tables.STYLES)
    assert set(STATUS_OF_STATE.values()) <= set(tables.STYLES)


def test_depths_are_bars_in_proportion() -> None:
    queues = (QueueStats("mail", 10, 0, 0, 0, 0, 0, 5), QueueStats("bulk", 5, 0, 0, 0, 0, 0, 5, paused=True))
    stats = Stats(15, *([0] * 13), 10, 5, 0, queues=queues)

    lines = text_of(tables.of_depths(stats)).splitlines()

    mail = next(line for line in lines if line.startswith("mail"))
    bulk = next(line for line in lines if line.startswith("bulk"))
    assert mail.count("█") == 2 * bulk.count("█") == 40
    assert bulk.rstrip().endswith("paused")


def test_stats_say_why_a_queue_does_not_move() -> None:
    queues = (QueueStats("mail", 10, 0, 0, 0, 0, 0, 5, True, "upgrade", ("resize",)),)
    shown = text_of(tables.of_stats(Stats(10, *([0] * 16), queues=queues)))
    assert "paused: upgrade; no worker serves resize" in shown


def test_empty_results_have_a_message() -> None:
    assert "no worker is connected" in text_of(tables.of_workers(Workers(()), NOW_MS))
    assert "no queue has tasks" in text_of(tables.of_depths(Stats(*([0] * 17), queues=())))
    assert "0 of 0 tasks" in text_of(tables.of_page(TaskPage((), 0, 100, 0, 0), NOW_MS))
    assert "QUEUE" not in text_of(tables.of_stats(Stats(*([0] * 17), queues=())))


def test_workers_and_members_are_shown_with_what_matters() -> None:
    worker = WorkerView(
        "w1", TASK_ID, "h", 7, "0", "active", 4, ("a", "b"), ("t",), (TASK_ID,), 5, 1024**2, NOW_MS - 3_000, 1
    )
    assert all(
        word in text_of(tables.of_workers(Workers((worker,)), NOW_MS))
        for word in ("w1", "1/4", "a, b", "3s", "1.0 MB")
    )
    cluster = Cluster(
        (Member("n1", "h:1", "leader", 3, 10, 10, is_self=True), Member("n2", "h:2", "follower", 3, 9, 9, 1)),
        "h:1",
    )
    assert all(word in text_of(tables.of_cluster(cluster)) for word in ("n1 *", "leader", "n2"))
    assert "on the broker's disk" in text_of(tables.of_backup(BackedUp("/b", 1, 2048, 3)))


def test_styled_text_and_text_blocks_render_alone() -> None:
    assert text_of([Styled("a"), TextBlock("b\tc")]).split() == ["a", "b", "c"]


@pytest.mark.parametrize("width", [100, 120, 200])
def test_a_task_list_keeps_one_line_per_task_with_its_arguments_and_duration(width: int) -> None:
    running = task(arguments="4017, " + "x" * 190, started_ms=NOW_MS - 42_000)

    header, row, _, _ = text_of(
        tables.of_page(TaskPage((running,), 1, 100, 0, 0), NOW_MS), width=width
    ).splitlines()

    assert all(part in row for part in (ID_TEXT, "42s", "4017, x", "…"))
    assert ("PRIO" in header) == (width == 200)


@pytest.mark.parametrize(
    ("width", "shown"),
    [
        (200, "docsaas.tasks.summarize_document"),
        (36, "…tasks.summarize_document"),
        (28, "…summarize_document"),
    ],
)
def test_a_type_loses_its_modules_first(width: int, shown: str) -> None:
    grid = Grid(("TYPE", "QUEUE"), [(TypeName("docsaas.tasks.summarize_document"), "mail")])
    assert text_of([grid], width=width).split()[2:] == [shown, "mail"]


@pytest.mark.parametrize("width", [80, 100])
def test_a_narrow_list_keeps_the_function(width: int) -> None:
    page = TaskPage((task(task_type="docsaas.tasks.summarize_document"),), 1, 100, 0, 0)
    assert "summarize_document " in text_of(tables.of_page(page, NOW_MS), width=width)


def test_a_function_that_is_too_long_keeps_its_start_and_its_place_in_a_tree() -> None:
    grid = Grid(("TYPE",), [(TypeName("shop." + "ab" * 40, "└─ "),)])
    assert text_of([grid], width=40).splitlines()[1] == "└─ …" + "ab" * 17 + "a…"


def test_a_cancelled_task_whose_code_still_runs_is_not_shown_as_ended() -> None:
    shown = text_of(tables.of_task(task(state=CANCELLED, ended_ms=NOW_MS, activity="stopping"), NOW_MS))
    assert "stopping (cancelled)" in shown and "still runs" in shown and "ended" not in shown


@pytest.mark.parametrize(("width", "has_queue"), [(60, False), (80, False), (100, False), (220, True)])
def test_dead_letters_wrap_the_error_and_drop_other_columns_first(width: int, has_queue: bool) -> None:
    error = "CardDeclined: the card that ends in 4242 was declined by its issuer for insufficient funds"
    fields = dict.fromkeys(DeadLetterGroup._fields, 1) | DeadLetterGroup._field_defaults
    given = {"task_type": "shop.tasks.charge", "queue": "payments", "location": "shop/tasks.py:120"}
    group = DeadLetterGroup(**fields | given | {"error": error, "fingerprint": "0123456789ab"})

    shown = text_of(tables.of_dead_letters(DeadLetters((group,), 1, 1), NOW_MS), width=width)

    assert all(word in shown for word in error.split()) and "charge" in shown and "0123456789ab" in shown
    assert ("payments" in shown) == has_queue
