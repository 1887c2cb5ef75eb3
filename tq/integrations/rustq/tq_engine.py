"""The engine for tq:// URLs, which runs rustq jobs as tasks of a tq broker."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, cast

from tq import App, Fatal
from tq.client.aio.client import AsyncClient
from tq.client.info import TaskInfo
from tq.client.task import Task
from tq.errors import BadRequest, BrokerUnavailable, TaskNotFound, Unsupported
from tq.integrations.rustq.backoff import BackoffStrategy
from tq.integrations.rustq.engine import EngineOptions, NewJob, WorkerMetrics
from tq.integrations.rustq.handlers import AsyncHandler, Handler, Handlers, PayloadError, call_plain, decoded
from tq.integrations.rustq.job import Additions, Job, JobStatus
from tq.integrations.rustq.names import names_of
from tq.integrations.rustq.options import JobOptions, WorkerOptions
from tq.integrations.rustq.results import encode_result
from tq.integrations.rustq.storage import JobStorage
from tq.model import ids
from tq.model.credentials import optional_key
from tq.model.parsing import duration_s, parse_location
from tq.model.task import TIMEOUT_MS_MAX, State
from tq.worker.embedded import EXIT_OK, EXIT_REFUSED, ConnectOptions, Worker
from tq.worker.embedded import WorkerOptions as RuntimeOptions

STATUSES = {
    State.SCHEDULED: JobStatus.PENDING,
    State.BLOCKED: JobStatus.PENDING,
    State.PENDING: JobStatus.PENDING,
    State.RETRYING: JobStatus.PENDING,
    State.IN_PROGRESS: JobStatus.PROCESSING,
    State.COMPLETED: JobStatus.COMPLETED,
    State.DEAD_LETTER: JobStatus.FAILED,
    State.EXPIRED: JobStatus.FAILED,
    State.CANCELLED: JobStatus.CANCELLED,
}
"""rustq's status for each state. As in rustq, a job waiting for a retry is Pending."""
ERROR_KINDS = tuple(
    f"{kind}: "
    for kind in (
        "Serialization error",
        "Deserialization error",
        "Storage error",
        "Queue error",
        "Handler error",
        "Job not found",
        "Invalid job state",
        "Worker error",
    )
)
"""The prefixes of rustq's stored errors."""


class BrokerEngine:
    """The `Engine` that runs rustq jobs as the tasks of a tq broker."""

    def __init__(self, options: EngineOptions) -> None:
        """Validate the options, without connecting. Raises BadRequest for an invalid URL or queue name."""
        if options.storage is not None:
            raise BadRequest("a tq broker stores its own jobs; omit `storage`")
        if options.amqp_url not in ("", options.redis_url) and options.redis_url:
            raise BadRequest("the two addresses name different brokers; one tq:// address is enough")
        self._queue = names_of(options.name).main
        self._address = options.redis_url or options.amqp_url
        self._api_key = optional_key(options.api_key)
        self._tls = options.tls
        self._client = AsyncClient(
            self._address,
            api_key=options.api_key,
            timeout=options.timeout_s,
            tls=options.tls or False,
            name="rustq",
        )

    @property
    def storage(self) -> JobStorage:
        raise Unsupported("a tq broker stores its own jobs; `get_job` and `tq-admin` show them")

    async def add(self, jobs: Sequence[NewJob]) -> None:
        await self._client.submit_tasks([task_of(new, self._queue) for new in jobs])

    async def get_job(self, job_id: str) -> Job | None:
        task = await self._task(job_id, with_payload=True)
        return None if task is None else job_of(task)

    async def get_job_status(self, job_id: str) -> JobStatus | None:
        task = await self._task(job_id, with_payload=False)
        return None if task is None else status_of(task)

    async def get_result(self, job_id: str) -> bytes | None:
        task = await self._task(job_id, with_payload=False)
        return None if task is None else task.result

    async def _task(self, job_id: str, *, with_payload: bool) -> TaskInfo | None:
        try:
            ids.from_text(job_id)
        except BadRequest:
            return None  # no task has such an id
        try:
            return await self._client.get_task(job_id, with_payload=with_payload)
        except TaskNotFound:
            return None

    def worker(self, handlers: Handlers, options: WorkerOptions) -> BrokerWorker:
        addresses, namespace = parse_location(self._address)
        connect_options = ConnectOptions(addresses, self._api_key or "", self._tls, namespace)
        return BrokerWorker(handlers, options, connect_options, self._queue)

    async def close(self) -> None:
        await self._client.close()


class BrokerWorker:
    """A `WorkerEngine` built on tq's `Worker`. Async handlers run on the caller's event loop."""

    def __init__(
        self, handlers: Handlers, options: WorkerOptions, connect_options: ConnectOptions, queue: str
    ) -> None:
        self._handlers = handlers
        self._connect_options = connect_options
        self._options = RuntimeOptions(
            concurrency=options.concurrency, queues=(queue,), grace_s=duration_s(options.grace, "grace")
        )
        self._worker: Worker | None = None
        self._is_stopped = False
        self._counts = WorkerMetrics(max_concurrency=options.concurrency)

    async def run(self) -> None:
        if self._is_stopped:
            return
        app = self._app(asyncio.get_running_loop())
        self._worker = worker = Worker(app, self._options, self._connect_options)
        running = asyncio.create_task(worker.run())
        try:
            exit_code = await asyncio.shield(running)
        except asyncio.CancelledError:
            worker.stop_now()
            await running
            raise
        if exit_code == EXIT_REFUSED:
            raise BadRequest("the broker rejected this worker; see the log")
        if exit_code != EXIT_OK:
            raise BrokerUnavailable(f"the worker ended with code {exit_code}; see the log")

    def stop(self) -> None:
        self._is_stopped = True
        if self._worker is not None:
            self._worker.drain()

    def metrics(self) -> WorkerMetrics:
        counts = self._counts
        if self._worker is not None:
            now = self._worker.counts
            counts.active_tasks, counts.reconnects = now.running, now.reconnects
            counts.completed, counts.handed_back = now.completed, now.requeued
            counts.retried, counts.set_aside = now.retried, now.dead_lettered
        counts.available_slots = counts.max_concurrency - counts.active_tasks
        return counts

    def _app(self, caller_loop: asyncio.AbstractEventLoop) -> App:
        app = App()
        for job_type, handler in self._handlers.registered.items():
            if handler.is_async:
                app.handler(job_type)(self._async_run(job_type, handler, caller_loop))
            else:
                app.handler(job_type)(self._sync_run(job_type, handler))
        return app

    def _async_run(
        self, job_type: str, handler: Handler, caller_loop: asyncio.AbstractEventLoop
    ) -> Callable[[bytes], Coroutine[Any, Any, bytes]]:
        async def run(payload: bytes) -> bytes:
            data = self._decoded(handler, payload)
            call = cast("AsyncHandler", handler.function)
            # Handlers may use objects bound to the loop that called `run`.
            running = asyncio.run_coroutine_threadsafe(_capture_exit(job_type, call, data), caller_loop)
            result = await asyncio.wrap_future(running)
            if isinstance(result, BaseException):
                raise result
            return result

        return run

    def _sync_run(self, job_type: str, handler: Handler) -> Callable[[bytes], bytes]:
        def run(payload: bytes) -> bytes:
            data = self._decoded(handler, payload)
            return encode_result(job_type, call_plain(handler.function, data))

        return run

    def _decoded(self, handler: Handler, payload: bytes) -> object:
        try:
            return decoded(handler, payload)
        except PayloadError as error:
            raise Fatal(str(error)) from error


async def _capture_exit(job_type: str, function: AsyncHandler, data: object) -> bytes | BaseException:
    """Run a handler, returning SystemExit or KeyboardInterrupt, which would otherwise stop the loop."""
    try:
        return encode_result(job_type, await function(data))
    except (SystemExit, KeyboardInterrupt) as error:
        return error


def task_of(new: NewJob, queue: str) -> Task:
    """The job as a task. Raises BadRequest, PayloadTooLarge."""
    options: JobOptions = new.options
    return Task(
        new.job_type,
        new.payload,
        options.priority_number,
        task_id=new.job_id,
        queue=queue,
        delay=options.delay_ms / 1000 if options.delay_ms else None,
        timeout=(options.timeout_ms or TIMEOUT_MS_MAX) / 1000,
        max_retries=options.retries,
        retry=options.backoff.policy(),
    )


def status_of(task: TaskInfo) -> JobStatus:
    return STATUSES[task.state]


def job_of(task: TaskInfo) -> Job:
    view = task.view
    return Job(
        task.task_id,
        task.task_type,
        view.payload or b"",
        status_of(task),
        view.created_ms // 1000,
        view.updated_ms // 1000,
        view.retry_count,
        view.max_retries,
        _error_of(task),
        BackoffStrategy.of_policy(view.retry),
        Additions(
            task.queue,
            view.priority,
            view.timeout_ms if view.timeout_ms < TIMEOUT_MS_MAX else 0,
            view.schedule_at_ms,
        ),
    )


def _error_of(task: TaskInfo) -> str | None:
    # A migrated job's error already has a prefix.
    if not task.error or task.error.startswith(ERROR_KINDS):
        return task.error or None
    return f"Handler error: {task.error}"
