"""`taskqueue.v1.TaskQueue`, the calls of clients: each is one verb, there and back.

StreamTaskUpdates: one task's way to its end, as one message for each status it is seen in.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from tq import ids
from tq.broker.api.grpc import decode, encode
from tq.broker.api.grpc.decode import read_id
from tq.broker.api.grpc.dispatch import Asked, Calls, Context, Late, exchange, parse
from tq.broker.api.grpc.runtime.call import Handler
from tq.broker.events import EVENTS_MAX, Feed, Subscription
from tq.broker.service import Caller
from tq.errors import TaskNotFound, TqError
from tq.messages import (
    LOCAL,
    Cancel,
    GetStats,
    GetTask,
    ListTasks,
    Push,
    Reply,
    Stats,
    Submit,
    Submitted,
    TaskPage,
    TaskRef,
    Watch,
    Watching,
)
from tq.proto import taskqueue_pb2 as pb
from tq.task import TaskView

DEADLINE_MARGIN_S = 0.1
"""A wait ends so long before the caller's deadline, so that the answer is there in time."""


class TaskQueue:
    """The unary calls. new_id: makes the ids of tasks that come without one."""

    def __init__(self, calls: Calls, *, new_id: Callable[[], bytes]) -> None:
        self._calls = calls
        self._new_id = new_id

    def handlers(self) -> dict[str, Handler]:
        """method name -> handler"""
        calls = self._calls
        return {
            "SubmitTask": exchange(
                calls,
                pb.SubmitTaskRequest,
                self._submit_of_one,
                _submitted_one,
                needs=Submit,
                excuse=decode.of_one,
            ),
            "SubmitTasks": exchange(
                calls, pb.SubmitTasksRequest, self._submit_of_many, _submitted_many, needs=Submit
            ),
            "GetTaskStatus": calls.unary(self.get_task_status),
            "CancelTask": exchange(calls, pb.CancelTaskRequest, _cancel_of, _cancelled, needs=Cancel),
            "ListTasks": exchange(calls, pb.ListTasksRequest, _list_of, _page, needs=ListTasks),
            "GetStats": exchange(calls, pb.GetStatsRequest, _get_stats_of, _stats, needs=GetStats),
        }

    def _submit_of_one(self, asked: pb.SubmitTaskRequest, headers: Mapping[str, str]) -> Submit:
        return decode.traced(decode.submit_of((asked.task,), new_id=self._new_id, batch=False), headers)

    def _submit_of_many(self, asked: pb.SubmitTasksRequest, headers: Mapping[str, str]) -> Asked[Submit]:
        if len(asked.tasks) > decode.TASKS_PER_TURN:
            return asyncio.ensure_future(self._submit_later(asked, headers))
        return decode.traced(decode.submit_of(asked.tasks, new_id=self._new_id, batch=True), headers)

    async def _submit_later(self, asked: pb.SubmitTasksRequest, headers: Mapping[str, str]) -> Late[Submit]:
        submit = await decode.submit_of_many(asked.tasks, new_id=self._new_id)
        return submit if isinstance(submit, TqError) else decode.traced(submit, headers)

    async def get_task_status(self, context: Context, data: bytes) -> pb.Task:
        self._calls.check_room()
        caller = await self._calls.permit(context, GetTask)
        try:
            asked = parse(pb.GetTaskStatusRequest, data)
            task_id, wait_ms = decode.look_of(asked)
            level = decode.level_of(asked.consistency)
        except TqError as error:
            raise self._calls.charged(caller, error) from None
        if wait_ms:
            wait = _Wait()
            caller = caller._replace(peer=wait)
            until_ended = self._wait_here if level == LOCAL else self._wait
            await until_ended(wait, caller, task_id, _seconds_to_wait(context, wait_ms))
            caller = caller._replace(has_paid=True)
        return encode.task(await self.view(caller, GetTask(task_id, 0, asked.with_payload, level)))

    async def _wait(self, wait: _Wait, caller: Caller, task_id: bytes, seconds: float) -> None:
        """Until the task has ended, or it is time. A caller that leaves leaves nothing behind."""
        self._calls.hold(wait, caller)
        try:
            watching = await self._calls.service.call(caller, Watch((task_id,)))
            assert isinstance(watching, Watching)
            if not watching.ended and not watching.unknown:
                async with asyncio.timeout(seconds):
                    await wait.over.wait()
        except TimeoutError:
            pass
        finally:
            self._calls.release(wait)
            self._calls.service.disconnected(wait)

    async def _wait_here(self, wait: _Wait, caller: Caller, task_id: bytes, seconds: float) -> None:
        """The same by what this node has applied: a Watch is the leader's, who is asked of a task that is not here yet."""
        self._calls.hold(wait, caller)
        try:
            verb = GetTask(task_id, round(seconds * 1000), consistency=LOCAL, with_result=False)
            self._calls.service.handle(caller, verb, wait.answer)
            await wait.over.wait()
        finally:
            self._calls.release(wait)
            self._calls.service.disconnected(wait)
        if isinstance(wait.reply, TaskNotFound):
            watch = _Wait()
            await self._wait(watch, caller._replace(peer=watch, has_paid=True), task_id, seconds)
        elif isinstance(wait.reply, TqError):
            raise wait.reply

    async def view(self, caller: Caller, request: GetTask) -> TaskView:
        reply = await self._calls.service.call(caller, request)
        assert isinstance(reply, TaskView)
        return reply


def _submitted_one(request: Submit, reply: Submitted) -> pb.SubmitTaskResponse:
    return encode.submitted(request, reply)[0]


def _submitted_many(request: Submit, reply: Submitted) -> pb.SubmitTasksResponse:
    return pb.SubmitTasksResponse(tasks=encode.submitted(request, reply))


def _cancel_of(asked: pb.CancelTaskRequest, _headers: Mapping[str, str]) -> Cancel:
    return Cancel(read_id(asked.task_id, "task_id"), asked.force)


def _cancelled(_request: Cancel, reply: TaskRef) -> pb.CancelTaskResponse:
    return encode.cancelled(reply)


def _list_of(asked: pb.ListTasksRequest, _headers: Mapping[str, str]) -> ListTasks:
    return decode.list_of(asked)


def _page(_request: ListTasks, reply: TaskPage) -> pb.ListTasksResponse:
    return encode.page(reply)


def _get_stats_of(asked: pb.GetStatsRequest, _headers: Mapping[str, str]) -> GetStats:
    return GetStats(decode.level_of(asked.consistency))


def _stats(_request: GetStats, reply: Stats) -> pb.Stats:
    return encode.stats(reply)


class _Wait:
    """The peer of a call that waits for its task: any push it gets means that the wait is over."""

    def __init__(self) -> None:
        self.over = asyncio.Event()
        self.reply: Reply | TqError | None = None

    def answer(self, reply: Reply | TqError) -> None:
        self.reply = reply
        self.over.set()

    def push(self, push: Push) -> None:
        self.over.set()

    def dismiss(self, error: TqError) -> None:
        self.over.set()

    def end(self, error: TqError) -> None:
        self.over.set()


def _seconds_to_wait(context: Context, wait_ms: int) -> float:
    """As asked, but no longer than the caller waits for us."""
    remaining = context.time_remaining()
    seconds = wait_ms / 1000
    return seconds if remaining is None else max(0.0, min(seconds, remaining - DEADLINE_MARGIN_S))


class Updates:
    """Opens and serves the streams; one whose task stands still costs nothing."""

    def __init__(self, calls: Calls, feed: Feed) -> None:
        self._calls = calls
        self._feed = feed

    def handlers(self) -> dict[str, Handler]:
        """method name -> handler"""
        return {"StreamTaskUpdates": self._calls.streaming(self.stream)}

    async def stream(self, context: Context, data: bytes) -> None:
        """Write the task now and at each change, and return after its end."""
        self._calls.check_room()
        caller = await self._calls.permit(context, GetTask)
        try:
            task_id = read_id(parse(pb.StreamTaskUpdatesRequest, data).task_id, "task_id")
        except TqError as error:
            raise self._calls.charged(caller, error) from None
        watched = _Watched()
        # Heard before the first look, so that nothing falls between the two.
        subscription = self._listen(task_id, watched)
        self._calls.hold(watched, caller)
        shown: object = None
        try:
            while True:
                # Events only say that it is time to look: a reader that is slow is told of several together.
                watched.changed.clear()
                subscription.take(EVENTS_MAX)
                view = await self._calls.service.call(caller, GetTask(task_id))
                assert isinstance(view, TaskView)
                caller = caller._replace(has_paid=True)
                if _look(view) != shown:
                    shown = _look(view)
                    await self._calls.write(context, encode.task(view).SerializeToString())
                if view.has_ended:
                    return
                await watched.changed.wait()
                if watched.error is not None:
                    raise watched.error
                if subscription.is_lagged:
                    subscription.close()
                    subscription = self._listen(task_id, watched)
        finally:
            self._calls.release(watched)
            subscription.close()

    def _listen(self, task_id: bytes, watched: _Watched) -> Subscription:
        return self._feed.subscribe(task_id=ids.to_text(task_id), on_ready=watched.changed.set)


class _Watched:
    """One stream's task. error: why the stream has to end before the task does."""

    def __init__(self) -> None:
        self.changed = asyncio.Event()
        self.error: TqError | None = None

    def end(self, error: TqError) -> None:
        self.error = error
        self.changed.set()


def _look(view: TaskView) -> object:
    """What makes one message differ from the one before."""
    return view.state, view.token, view.schedule_at_ms, view.counters, view.priority
