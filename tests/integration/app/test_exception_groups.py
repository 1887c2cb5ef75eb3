"""`Snooze`, `RetryLater` and `Fatal` mean the same inside an exception group."""

import asyncio
from itertools import product

import pytest

from tq import App, Fatal, Rate, RetryLater, Snooze, current
from tq.app.control import Stopped, mark_final
from tq.app.outcomes import is_snooze
from tq.model.task import PAUSE_ALL
from tq.worker.diagnostics import sentry
from tq.worker.results import ERROR, FATAL, RELEASED, SNOOZED, result_from_exception

MEMBERS = {
    "fatal": lambda: Fatal("fatal"),
    "final": lambda: mark_final(TimeoutError("final")),
    "error": lambda: OSError("error"),
    "later": lambda: RetryLater("later", after=5, pause="llm"),
    "excluded": lambda: KeyError("excluded"),
    "short": lambda: Snooze(1, pause="search"),
    "long": lambda: Snooze(9),
    "stopped": lambda: Stopped("stopped"),
}
RANKS = [
    ({"fatal", "final"}, FATAL),
    ({"error", "later"}, ERROR),
    ({"excluded"}, FATAL),
    ({"short", "long"}, SNOOZED),
    ({"stopped"}, RELEASED),
]
DELAYS_MS = {"short": 1_000, "later": 5_000, "long": 9_000}
PAUSES = {"short": "search", "later": "llm"}


def flat(members):
    return BaseExceptionGroup("flat", members)


def nested(members):
    return BaseExceptionGroup("nested", [flat(members[:1]), *([nested(members[1:])] if members[1:] else [])])


@pytest.fixture
def reported(monkeypatch):
    errors = []
    monkeypatch.setattr(sentry, "report_exception", errors.append)
    return errors


def definition_with(**options):
    return App().task(name="job", **options)(lambda: None).definition


@pytest.mark.parametrize("wrap", [flat, nested])
def test_the_strongest_member_decides_and_every_request_is_honoured(wrap, reported):
    definition = definition_with(no_retry_on=KeyError)
    for names in (each for size in (1, 2, 3) for each in product(MEMBERS, repeat=size)):
        reported.clear()
        result = result_from_exception(wrap([MEMBERS[name]() for name in names]), definition)

        rank, cause = next(each for each in RANKS if each[0] & set(names))
        pauses = [PAUSES[name] for name in PAUSES if name in names and cause != FATAL]
        assert result.cause == cause, names
        assert result.pause == (PAUSE_ALL if len(pauses) > 1 else "".join(pauses)), names
        if cause in (ERROR, SNOOZED):
            assert result.delay_ms == max(DELAYS_MS.get(name, -1) for name in names), names
        if cause != SNOOZED:
            assert next(name for name in names if name in rank) in result.error.partition("\n")[0], names
        assert len(reported) == bool({"fatal", "final", "error", "excluded"} & set(names)), names


@pytest.mark.parametrize("name", MEMBERS)
@pytest.mark.parametrize("options", [{}, {"retry_on": OSError}, {"no_retry_on": Exception}])
def test_a_group_of_one_is_like_its_member(name, options):
    definition, error = definition_with(**options), MEMBERS[name]()
    alone, grouped = (result_from_exception(each, definition) for each in (error, nested([error])))

    assert alone._replace(error="") == grouped._replace(error="")
    assert alone.error.partition("\n")[0] == grouped.error.partition("\n")[0]
    assert is_snooze(nested([error])) == (alone.cause == SNOOZED)


@pytest.mark.parametrize(("option", "cause"), [("retry_on", ERROR), ("no_retry_on", FATAL)])
def test_the_options_can_name_the_group_itself(option, cause):
    assert (
        result_from_exception(nested([OSError()]), definition_with(**{option: ExceptionGroup})).cause == cause
    )


async def in_task_group(*errors):
    async def fail(error):
        raise error

    async with asyncio.TaskGroup() as group:
        for error in errors:
            group.create_task(fail(error))


@pytest.mark.parametrize("is_async", [True, False])
def test_a_snooze_in_a_task_group_uses_no_retry(tq_app, app, is_async):
    answers = [Snooze(60), Snooze(60)]

    def ask():
        if answers:
            raise answers.pop()
        return "answer"

    async def agent():
        async with asyncio.TaskGroup() as group:
            asking = group.create_task(current().astep("llm", ask))
        return asking.result()

    def sync_agent():
        try:
            return current().step("llm", ask)
        except Snooze as snooze:
            raise nested([snooze]) from None

    task = app.task(name="agent", max_retries=0)(agent if is_async else sync_agent)

    assert tq_app.finish(task.send()) == "answer"


@pytest.mark.parametrize(("other", "status"), [(Snooze(1), "scheduled"), (OSError(), "failed")])
def test_a_pause_in_a_task_group_holds_other_tasks(tq_app, app, other, status):
    @app.task(rate=Rate("100/s", name="llm"))
    async def ask(is_limited: bool):
        if is_limited:
            await in_task_group(other, Snooze(60, pause="llm"))

    first = ask.send(True)
    tq_app.drain()
    assert first.status() == status
    second = ask.send(False)
    tq_app.advance(59)
    tq_app.drain()
    assert second.status() == "pending"
    tq_app.advance(2)
    tq_app.finish(second, within=1)


def test_a_batch_may_raise_or_return_groups(tq_app, app):
    calls = []

    @app.batch(size=2, max_retries=1)
    async def index(items: list[int]):
        calls.append(items)
        if len(calls) == 1:
            await in_task_group(Snooze(1), Snooze(2))
        return [nested([OSError(), Fatal("bad")] if item else [Snooze(60)]) for item in items]

    snoozed, fatal = index.send(0), index.send(1)
    tq_app.drain()
    tq_app.advance(2)
    tq_app.drain()

    assert (snoozed.status(), fatal.status()) == ("scheduled", "dead_letter")
    assert fatal.info().error.partition("\n")[0].endswith("Fatal: bad")
