"""Pages omit results and attempts that exceed their byte budget."""

from tests.integration.broker.engine.harness import Engine, spec
from tq.broker.engine.queries.pagination import READ_BYTES_MAX, SHOWN_BYTES_MAX
from tq.messages import GetTask, ListTasks, Settle, SettleItem, TaskPage
from tq.model.task import ERROR_CHARS_MAX, Cause, TaskView


async def test_page_omits_oversized_results_and_reports_their_size(engine: Engine) -> None:
    sizes = [100, SHOWN_BYTES_MAX - 100, 1, SHOWN_BYTES_MAX + 1, READ_BYTES_MAX, 7]

    worker = await engine.worker(capacity=len(sizes))
    await engine.submit(*[spec() for _ in sizes])
    tasks = await worker.delivered(len(sizes))
    for task, size in zip(tasks, sizes, strict=True):
        await engine.call(Settle((SettleItem(task.task_id, task.token, result=b"r" * size),)), worker)
    page = await engine.call(ListTasks(oldest_first=True))
    assert isinstance(page, TaskPage)
    shown = [(task.result is not None, task.result_bytes) for task in page.tasks]
    known = [(True, 100), (True, sizes[1]), (False, 1), (False, sizes[3]), (False, sizes[4])]
    assert shown == [*known, (False, -1)], "the last one was not looked at"
    view = await engine.call(GetTask(tasks[-1].task_id))
    assert isinstance(view, TaskView) and view.result == b"r" * 7


async def test_page_omits_oversized_attempts(engine: Engine) -> None:
    count = SHOWN_BYTES_MAX // ERROR_CHARS_MAX + 1

    worker = await engine.worker(capacity=count)
    await engine.submit(*[spec(max_retries=0) for _ in range(count)])
    tasks = await worker.delivered(count)
    error = "e" * ERROR_CHARS_MAX
    items = tuple(SettleItem(task.task_id, task.token, Cause.ERROR, b"", error) for task in tasks)
    await engine.call(Settle(items), worker)
    page = await engine.call(ListTasks(oldest_first=True, limit=1_000))
    assert isinstance(page, TaskPage)
    assert [len(task.attempts) for task in page.tasks] == [1] * (count - 1) + [0]
    assert page.tasks[-1].error == error[:1_000]


async def test_a_page_that_is_read_in_several_jobs_is_whole(engine: Engine, monkeypatch) -> None:
    monkeypatch.setattr("tq.broker.engine.queries.reader.JOB_ATTEMPTS_MAX", 2)
    worker = await engine.worker(capacity=5)
    await engine.submit(*[spec(max_retries=1) for _ in range(5)])
    for error in ("first", "second"):
        tasks = await worker.delivered(5)
        items = tuple(SettleItem(task.task_id, task.token, Cause.ERROR, b"", error, 0) for task in tasks)
        await engine.call(Settle(items), worker)

    page = await engine.call(ListTasks(oldest_first=True))
    assert [task.task_id for task in page.tasks] == [task.task_id for task in tasks]
    assert [[attempt.error for attempt in task.attempts] for task in page.tasks] == [["first", "second"]] * 5
