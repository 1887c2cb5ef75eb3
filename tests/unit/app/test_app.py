"""Task names, options and validation at decoration time."""

import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tq.app.app import App
from tq.app.loading import load_app
from tq.app.tasks.definition import ExecutorKind
from tq.app.tasks.options import Retry, SubmitOptions
from tq.clock import ManualClock
from tq.errors import BadRequest
from tq.model.retry import CUSTOM, LINEAR, RetryPolicy

APP = App(clock=ManualClock(1_000_000))


@APP.task(queue="mail", priority="high", max_retries=5, timeout="30s", retry=Retry("linear", base="10s"))
async def send_mail(to: str, subject: str = "hello") -> str:
    """Send it."""
    return f"{to}: {subject}"


@APP.task
def add(a: int, b: int) -> int:
    return a + b


def test_direct_call_runs_locally() -> None:
    assert add(1, b=2) == 3
    coroutine = send_mail("a@b.c")
    assert coroutine.cr_code is not None
    coroutine.close()


def test_a_task_function_keeps_the_functions_name_and_docstring() -> None:
    assert send_mail.__doc__ == "Send it."
    assert send_mail.__name__ == "send_mail"
    assert send_mail.name == f"{__name__}.send_mail"


def test_an_async_def_runs_on_the_loop_and_a_def_in_a_thread() -> None:
    assert send_mail.definition.lane == "async"
    assert add.definition.lane == "thread"


def test_declared_options_and_changes_make_the_spec() -> None:
    task = send_mail.options(delay="5m", max_retries=0, metadata={"a": "b"}).prepare("x").task
    spec = task.spec_with(b"")
    assert (spec.queue, spec.priority, spec.timeout_ms, spec.delay_ms) == ("mail", 200, 30_000, 300_000)
    assert (spec.max_retries, spec.metadata) == (0, {"a": "b"})
    assert spec.retry == RetryPolicy(LINEAR, 10_000)
    assert spec.payload == b"\x92\x91\xa1x\x80"


def test_options_chain_without_mutating_the_original() -> None:
    urgent = send_mail.options(priority=255)
    assert urgent.options(queue="other").prepare("x").task.spec_with(b"")[3:5] == ("other", 255)
    assert send_mail.prepare("x").task.spec_with(b"").priority == 200


@pytest.mark.parametrize(
    ("expires", "expected_ms"),
    [
        ("1m", 1_060_000),
        (timedelta(seconds=1), 1_001_000),
        ("2030-01-01T00:00:00+00:00", 1_893_456_000_000),
        (datetime(2030, 1, 1, tzinfo=UTC), 1_893_456_000_000),
    ],
)
def test_expires_takes_a_duration_or_a_timestamp(
    expires: str | timedelta | datetime, expected_ms: int
) -> None:
    assert add.options(expires=expires).prepare(1, 2).task.spec_with(b"").expires_at_ms == expected_ms


def test_retry_converts_to_a_policy() -> None:
    assert Retry(delays=["1s", 2, timedelta(minutes=1)]).policy().delays_ms == (1_000, 2_000, 60_000)
    assert Retry(delays=[1]).policy().strategy == CUSTOM
    assert Retry(jitter=1, factor=1.5).policy()[1:5] == (5_000, 1_500, 3_600_000, 1_000)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((1,), "missing a required argument: 'b'"),
        ((1, 2, 3), "too many positional arguments"),
    ],
)
def test_arguments_that_do_not_fit_the_signature_are_refused_at_send(
    arguments: tuple[int, ...], message: str
) -> None:
    with pytest.raises(BadRequest) as caught:
        add.prepare(*arguments)
    assert message in caught.value.text
    assert f"{__name__}.add(a: int, b: int)" in caught.value.text.replace("'int'", "int")


def test_an_option_that_does_not_exist_is_named() -> None:
    with pytest.raises(BadRequest, match="colour: no such option; valid options: .*delay"):
        add.options(colour="red")


@pytest.mark.parametrize(
    ("decorator", "arguments", "own", "others"),
    [
        ("task", (), {"kind", "name", "retry_on"}, {"size"}),
        ("handler", ("t",), {"kind", "retry_on"}, {"name"}),
        ("batch", (), {"size", "wait", "retry_on"}, {"tz"}),
        ("cron", ("* * * * *",), {"tz", "overlap"}, {"size"}),
        ("every", ("1m",), {"missed"}, {"tz"}),
        ("external", (), {"name"}, {"kind", "retry_on"}),
    ],
)
def test_a_decorator_lists_its_own_options(decorator, arguments, own, others) -> None:
    with pytest.raises(BadRequest, match="on_failure: no such option") as caught:
        getattr(App(), decorator)(*arguments, on_failure=print)

    listed = set(caught.value.text.partition("valid options: ")[2].split(", "))
    assert own | {"queue", "expires"} <= listed
    assert not listed & (others | {"delay", "task_id"})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"priority": 256}, "priority is 256"),
        ({"priority": "urgent"}, "priority is 'urgent'"),
        ({"timeout": "soon"}, "timeout is 'soon'"),
        ({"timeout": 0}, "timeout is 0"),
        ({"max_retries": -1}, "max_retries is -1"),
        ({"retry": Retry(jitter=2)}, "jitter must be between 0 and 1"),
        ({"retry": Retry("sometimes")}, "'sometimes' is not one of"),
        ({"retry": Retry("custom")}, "custom needs 1 to 100 delays"),
        ({"queue": ""}, "queue is ''"),
    ],
)
def test_invalid_option_is_rejected_at_decoration(options: dict[str, object], message: str) -> None:
    with pytest.raises(BadRequest) as caught:
        App().task(name="t", **options)(add.definition.function)
    assert caught.value.text.startswith("task 't': ")
    assert message in caught.value.text


def test_a_unique_ttl_for_one_call_needs_a_unique_key() -> None:
    with pytest.raises(BadRequest, match="unique_key"):
        add.options(unique_ttl="1m")
    spec = add.options(unique_ttl="1m", unique_key="k").prepare(1, 2).task.spec_with(b"")
    assert (spec.unique_key, spec.unique_ttl_ms) == ("k", 60_000)


def test_result_ttl_reaches_the_task_and_must_be_positive() -> None:
    assert add.options(result_ttl="1m").prepare(1, 2).task.spec_with(b"").result_ttl_ms == 60_000
    with pytest.raises(BadRequest, match="result_ttl"):
        add.options(result_ttl=0).prepare(1, 2)


def test_duplicate_name_is_rejected() -> None:
    app = App()
    app.task(name="t")(add.definition.function)
    with pytest.raises(BadRequest, match="'t' is already registered"):
        app.task(name="other", aliases=["t"])(add.definition.function)


def test_a_plain_function_cannot_run_on_the_loop() -> None:
    with pytest.raises(BadRequest, match="needs an async def"):
        App().task(kind="async")(add.definition.function)


@pytest.mark.parametrize(
    ("kind", "executors"),
    [
        ("auto", ("async", "thread")),
        ("async", ("async", "thread")),
        ("thread", ("thread", "thread")),
        ("process", ("process", "process")),
    ],
)
def test_worker_kind_applies_to_auto_tasks(kind: ExecutorKind, executors: tuple[str, str]) -> None:
    registry = APP.registry(kind)
    assert (registry[send_mail.name].lane, registry[add.name].lane) == executors


def test_script_name_replaces_main_in_task_names(tmp_path: Path) -> None:
    script = tmp_path / "shop.py"
    script.write_text(
        "from tq import App\napp = App()\n@app.task\ndef buy(): ...\nimport sys; sys.stdout.write(buy.name)\n"
    )
    done = subprocess.run(
        [sys.executable, str(script)], capture_output=True, text=True, timeout=90, check=True
    )
    assert done.stdout == "shop.buy"


def test_dependencies_take_ids_and_handles() -> None:
    first = "01890a5d-ac96-774b-bcce-b302099a8057"
    spec = add.options(dependencies=[first, APP.handle(first)]).prepare(1, 2).task.spec_with(b"")
    assert len(set(spec.dependencies)) == 1 and len(spec.dependencies) == 2
    for single in (first, APP.handle(first)):
        with pytest.raises(BadRequest, match="dependencies must be a list"):
            add.options(dependencies=single).prepare(1, 2)


def test_dependencies_from_a_generator_apply_to_every_send() -> None:
    sender = add.options(dependencies=(APP.new_id() for _ in range(2)))
    assert [len(sender.prepare(1, 2).task.spec_with(b"").dependencies) for _ in range(2)] == [2, 2]


def test_keyword_types_match_submit_options() -> None:
    from tq.app.tasks.options import OPTION_NAMES, OptionChanges, TaskDefaults

    assert OptionChanges.__annotations__.keys() == OPTION_NAMES
    assert TaskDefaults.__annotations__.keys() <= OPTION_NAMES
    assert SubmitOptions().merged({}) == SubmitOptions()


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("", "not MODULE:APP"),
        ("no_such_module_here:app", "no module 'no_such_module_here'"),
        ("tq.worker.no_such:app", "no module 'tq.worker.no_such'"),
        ("tq.worker.builtin:nothing", "has no 'nothing'"),
        ("tq.worker.builtin:SLEEP_S_MAX", "is float, not a tq.App"),
    ],
)
def test_an_app_that_cannot_be_found_is_explained(path: str, message: str) -> None:
    with pytest.raises(BadRequest) as caught:
        load_app(path)
    assert message in caught.value.text


def test_a_task_is_not_called_as_an_app_factory() -> None:
    with pytest.raises(BadRequest, match="is TaskFunction, not a tq"):
        load_app(f"{__name__}:add")


def test_a_module_may_give_an_app_or_a_function_that_makes_one() -> None:
    assert load_app(f"{__name__}:APP") is APP
    assert isinstance(load_app("tq.worker.builtin:make_app"), App)


@pytest.mark.parametrize("option", ["cron", "every"])
def test_a_timing_among_a_tasks_options_names_its_decorator(option):
    with pytest.raises(BadRequest, match=f"no such option.*@app.{option}"):
        App().task(name="report", **{option: "1h"})(lambda: None)
