"""The client methods of `taskqueue.v1.TaskQueue`."""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

from tq.broker.api.grpc import decode, encode
from tq.broker.api.grpc.decode import FieldErrors, read_id
from tq.broker.api.grpc.dispatch import (
    Context,
    DecodedOrError,
    DecodeResult,
    GrpcDispatcher,
    parse,
    unary_handler,
)
from tq.broker.api.grpc.limits import limit_handlers
from tq.broker.api.grpc.runtime.call import Handler
from tq.broker.events import EVENTS_MAX
from tq.broker.service import Caller, Service
from tq.errors import TaskNotFound, TqError
from tq.messages import (
    LEADER,
    LOCAL,
    Cancel,
    GetStack,
    GetStats,
    GetTask,
    ListTasks,
    Push,
    Reply,
    Retry,
    Stats,
    Submit,
    Submitted,
    TaskPage,
    TaskRef,
    TaskStack,
    UpdateTask,
    Watch,
    Watching,
)
from tq.model import ids
from tq.model.retry import DELAY_MS_MAX
from tq.model.task import TaskView
from tq.proto import taskqueue_pb2 as pb
from tq.protocol.validate import check_request

DEADLINE_MARGIN_S = 0.1
"""How long before the caller's deadline a long poll ends, so that the response arrives in time."""


class TaskQueue:
    """The unary methods. `new_id` generates ids for tasks submitted without one."""

    def __init__(self, calls: GrpcDispatcher, *, new_id: Callable[[], bytes]) -> None:
        self._calls = calls
        self._new_id = new_id

    def handlers(self) -> dict[str, Handler]:
        """Return the handler for each method's name."""
        calls = self._calls
        return {
            "SubmitTask": unary_handler(
                calls,
                pb.SubmitTaskRequest,
                self._submit_of_one,
                _submitted_one,
                needs=Submit,
                map_error=decode.of_one,
            ),
            "SubmitTasks": unary_handler(
                calls, pb.SubmitTasksRequest, self._submit_of_many, _submitted_many, needs=Submit
            ),
            "GetTaskStatus": calls.unary(self.get_task_status),
            "CancelTask": unary_handler(calls, pb.CancelTaskRequest, _cancel_of, _cancelled, needs=Cancel),
            "GetStack": unary_handler(calls, pb.GetStackRequest, _stack_request_of, _stack, needs=GetStack),
            "RetryTask": unary_handler(calls, pb.RetryTaskRequest, _retry_of, _retried, needs=Retry),
            "UpdateTask": unary_handler(calls, pb.UpdateTaskRequest, _update_of, _updated, needs=UpdateTask),
            "ListTasks": unary_handler(calls, pb.ListTasksRequest, _list_of, _page, needs=ListTasks),
            "GetStats": unary_handler(calls, pb.GetStatsRequest, _get_stats_of, _stats, needs=GetStats),
            **limit_handlers(calls),
        }

    def _submit_of_one(self, message: pb.SubmitTaskRequest, headers: Mapping[str, str]) -> Submit:
        return decode.traced(decode.submit_of((message.task,), new_id=self._new_id, batch=False), headers)

    def _submit_of_many(
        self, message: pb.SubmitTasksRequest, headers: Mapping[str, str]
    ) -> DecodeResult[Submit]:
        if len(message.tasks) > decode.TASKS_PER_TURN:
            return asyncio.ensure_future(self._submit_later(message, headers))
        return decode.traced(decode.submit_of(message.tasks, new_id=self._new_id, batch=True), headers)

    async def _submit_later(
        self, message: pb.SubmitTasksRequest, headers: Mapping[str, str]
    ) -> DecodedOrError[Submit]:
        submit = await decode.submit_of_many(message.tasks, new_id=self._new_id)
        return submit if isinstance(submit, TqError) else decode.traced(submit, headers)

    async def get_task_status(self, context: Context, data: bytes) -> pb.Task:
        caller = await self._calls.permit(context, GetTask)
        try:
            message = parse(pb.GetTaskStatusRequest, data)
            task_id, wait_ms = decode.status_query_of(message)
            level = decode.level_of(message.consistency)
        except TqError as error:
            raise self._calls.charged(caller, error) from None
        if wait_ms:
            wait = _Wait()
            caller = caller._replace(peer=wait)
            seconds = seconds_to_wait(context, wait_ms)
            if level == LOCAL:
                level = await self._wait_locally(context.service, wait, caller, task_id, seconds)
            else:
                await self._wait(context.service, wait, caller, task_id, seconds)
            caller = caller._replace(is_charged=True)
        view = await context.service.call(caller, GetTask(task_id, 0, message.with_payload, level))
        assert isinstance(view, TaskView)
        return encode.task(view)

    async def _wait(
        self, service: Service, wait: _Wait, caller: Caller, task_id: bytes, seconds: float
    ) -> None:
        """Wait until the task finishes or the time is up."""
        self._calls.register_stream(wait, caller)
        try:
            watching = await service.call(caller, Watch((task_id,)))
            assert isinstance(watching, Watching)
            if not watching.ended and not watching.unknown:
                if refusal := service.connect(wait):
                    raise refusal
                async with asyncio.timeout(seconds):
                    await wait.over.wait()
        except TimeoutError:
            pass
        finally:
            self._calls.unregister_stream(wait)
            service.disconnected(wait)

    async def _wait_locally(
        self, service: Service, wait: _Wait, caller: Caller, task_id: bytes, seconds: float
    ) -> int:
        """Wait on this node's own state, or ask the leader if the task has not been replicated here yet.

        Return the consistency at which to read it, since this node may not yet have what the leader saw.
        """
        self._calls.register_stream(wait, caller)
        try:
            if refusal := service.connect(wait):
                raise refusal
            request = GetTask(task_id, round(seconds * 1000), consistency=LOCAL, with_result=False)
            service.handle(caller, request, wait.on_reply)
            await wait.over.wait()
        finally:
            self._calls.unregister_stream(wait)
            service.disconnected(wait)
        if isinstance(wait.reply, TaskNotFound):
            watch = _Wait()
            await self._wait(service, watch, caller._replace(peer=watch, is_charged=True), task_id, seconds)
            return LEADER
        if isinstance(wait.reply, TqError):
            raise wait.reply
        return LOCAL


def _submitted_one(request: Submit, reply: Submitted) -> pb.SubmitTaskResponse:
    return encode.submitted(request, reply)[0]


def _submitted_many(request: Submit, reply: Submitted) -> pb.SubmitTasksResponse:
    return pb.SubmitTasksResponse(tasks=encode.submitted(request, reply))


def _cancel_of(message: pb.CancelTaskRequest, _headers: Mapping[str, str]) -> Cancel:
    compensate = message.compensate or not message.HasField("compensate")
    return Cancel(read_id(message.task_id, "task_id"), message.force, compensate)


def _cancelled(_request: Cancel, reply: TaskRef) -> pb.CancelTaskResponse:
    return pb.CancelTaskResponse(task_id=ids.to_text(reply.task_id), status=pb.TaskStatus.Name(reply.state))


def _stack_request_of(message: pb.GetStackRequest, _headers: Mapping[str, str]) -> GetStack:
    return GetStack(read_id(message.task_id, "task_id"))


def _stack(_request: GetStack, reply: TaskStack) -> pb.TaskStack:
    return pb.TaskStack(
        task_id=ids.to_text(reply.task_id),
        worker_id=reply.worker_id,
        attempt=reply.attempt,
        stack=reply.stack,
    )


def _retry_of(message: pb.RetryTaskRequest, _headers: Mapping[str, str]) -> Retry:
    max_retries = message.max_retries if message.HasField("max_retries") else -1
    task_id = read_id(message.task_id, "task_id")
    return check_request(Retry(task_id, max_retries, message.restart, message.from_step))


def _retried(_request: Retry, reply: TaskRef) -> pb.RetryTaskResponse:
    return pb.RetryTaskResponse(task_id=ids.to_text(reply.task_id), status=pb.TaskStatus.Name(reply.state))


def _update_of(message: pb.UpdateTaskRequest, _headers: Mapping[str, str]) -> UpdateTask:
    problems, task_id = FieldErrors(), read_id(message.task_id, "task_id")
    priority = message.priority if message.HasField("priority") else None
    at_ms = problems.timestamp(message.schedule_at, "schedule_at") if message.HasField("schedule_at") else 0
    shift_ms = problems.ms(message.shift_seconds, "shift_seconds", DELAY_MS_MAX, low_ms=-DELAY_MS_MAX)
    problems.raise_if_any()
    return check_request(UpdateTask(task_id, priority, message.run_now, at_ms, shift_ms))


def _updated(_request: UpdateTask, reply: TaskRef) -> pb.UpdateTaskResponse:
    return pb.UpdateTaskResponse(task_id=ids.to_text(reply.task_id), status=pb.TaskStatus.Name(reply.state))


def _list_of(message: pb.ListTasksRequest, _headers: Mapping[str, str]) -> ListTasks:
    return decode.list_of(message)


def _page(_request: ListTasks, reply: TaskPage) -> pb.ListTasksResponse:
    return encode.page(reply)


def _get_stats_of(message: pb.GetStatsRequest, _headers: Mapping[str, str]) -> GetStats:
    return GetStats(decode.level_of(message.consistency))


def _stats(_request: GetStats, reply: Stats) -> pb.Stats:
    return encode.stats(reply)


class _Wait:
    """Stands for the caller of a gRPC long poll. Any push from the broker ends the wait."""

    def __init__(self) -> None:
        self.over = asyncio.Event()
        self.reply: Reply | TqError | None = None

    def on_reply(self, reply: Reply | TqError) -> None:
        self.reply = reply
        self.over.set()

    def push(self, push: Push) -> None:
        self.over.set()

    def dismiss(self, error: TqError) -> None:
        self.over.set()

    def end(self, error: TqError) -> None:
        self.over.set()


def seconds_to_wait(context: Context, wait_ms: int) -> float:
    """The requested wait, capped by the call's deadline."""
    remaining = context.time_remaining()
    seconds = wait_ms / 1000
    return seconds if remaining is None else max(0.0, min(seconds, remaining - DEADLINE_MARGIN_S))


class Updates:
    """StreamTaskUpdates: one message for each observed change of a task."""

    def __init__(self, calls: GrpcDispatcher) -> None:
        self._calls = calls

    def handlers(self) -> dict[str, Handler]:
        """Return the handler for each method's name."""
        return {"StreamTaskUpdates": self._calls.streaming(self.stream)}

    async def stream(self, context: Context, data: bytes) -> None:
        """Stream the task's current state and each change, until it finishes."""
        caller = await self._calls.permit(context, GetTask)
        try:
            task_id = read_id(parse(pb.StreamTaskUpdatesRequest, data).task_id, "task_id")
        except TqError as error:
            raise self._calls.charged(caller, error) from None
        watched = _Watched()
        with self._calls.connected(context, watched, caller):
            await self._follow(context, caller, task_id, watched)

    async def _follow(self, context: Context, caller: Caller, task_id: bytes, watched: _Watched) -> None:
        subscribe = partial(
            context.service.event_bus.subscribe, task_id=ids.to_text(task_id), on_ready=watched.changed.set
        )
        # Subscribe before the first read, so that no change is missed.
        subscription = subscribe()
        shown: object = None
        try:
            while True:
                # Events only trigger a read, so changes are coalesced for a slow client.
                watched.changed.clear()
                subscription.take(EVENTS_MAX)
                view = await context.service.call(caller, GetTask(task_id))
                assert isinstance(view, TaskView)
                caller = caller._replace(is_charged=True)
                if _fingerprint(view) != shown:
                    shown = _fingerprint(view)
                    await self._calls.write(context, encode.task(view).SerializeToString())
                if view.has_ended:
                    return
                await watched.changed.wait()
                if watched.error is not None:
                    raise watched.error
                if subscription.is_lagged:
                    subscription.close()
                    subscription = subscribe()
        finally:
            subscription.close()


class _Watched:
    """The state of one StreamTaskUpdates call. `error` ends it early."""

    def __init__(self) -> None:
        self.changed = asyncio.Event()
        self.error: TqError | None = None

    def end(self, error: TqError) -> None:
        self.error = error
        self.changed.set()


def _fingerprint(view: TaskView) -> object:
    """The fields whose change triggers a message."""
    return view.state, view.token, view.schedule_at_ms, view.counters, view.priority
