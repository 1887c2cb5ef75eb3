"""The methods of `taskqueue.v1.Schedules`."""

from collections.abc import Callable, Mapping

from tq.broker.api.grpc import decode, encode
from tq.broker.api.grpc.dispatch import GrpcDispatcher, unary_handler
from tq.broker.api.grpc.runtime.call import Handler
from tq.broker.api.grpc.workflow_service import read_scheduled_workflow
from tq.broker.api.workflows import scheduled_template
from tq.errors import BadRequest
from tq.messages import (
    DeleteSchedule,
    ListSchedules,
    PauseSchedule,
    Request,
    ScheduleDeleted,
    SchedulePage,
    ScheduleSpec,
    ScheduleView,
    SetSchedule,
    TaskRef,
    TriggerSchedule,
)
from tq.model import ids
from tq.model.limits import PAGE_SCHEDULES_MAX
from tq.model.retry import DELAY_MS_MAX
from tq.proto import schedules_pb2 as pb
from tq.proto.taskqueue_pb2 import TaskStatus
from tq.protocol.validate import check_request
from tq.workflows.tree import Call, Node


class Schedules:
    name = pb.DESCRIPTOR.services_by_name["Schedules"].full_name

    def __init__(self, calls: GrpcDispatcher, *, new_id: Callable[[], bytes]) -> None:
        self._calls = calls
        self._new_id = new_id

    def handlers(self) -> dict[str, Handler]:
        """Return the handler for each method's name."""
        calls, named = self._calls, pb.ScheduleName
        return {
            "SetSchedule": unary_handler(
                calls, pb.SetScheduleRequest, self._set_of, _schedule, needs=SetSchedule
            ),
            "ListSchedules": unary_handler(
                calls, pb.ListSchedulesRequest, _list_of, _page, needs=ListSchedules
            ),
            "PauseSchedule": unary_handler(calls, named, _pause_of, _schedule, needs=PauseSchedule),
            "ResumeSchedule": unary_handler(calls, named, _resume_of, _schedule, needs=PauseSchedule),
            "TriggerSchedule": unary_handler(
                calls, pb.TriggerScheduleRequest, self._trigger_of, _triggered, needs=TriggerSchedule
            ),
            "DeleteSchedule": unary_handler(calls, named, _delete_of, _deleted, needs=DeleteSchedule),
        }

    def _set_of(self, message: pb.SetScheduleRequest, _headers: Mapping[str, str]) -> SetSchedule:
        task, nodes = scheduled_template(self._target_of(message))
        problems = decode.FieldErrors()
        spec = ScheduleSpec(
            message.name,
            task,
            cron=message.cron,
            tz=message.tz or "UTC",
            every_ms=problems.ms(message.every_seconds, "every_seconds", DELAY_MS_MAX),
            overlap=message.overlap or "allow",
            missed=message.missed or "once",
            expires_ms=problems.ms(message.expires_seconds, "expires_seconds", DELAY_MS_MAX),
            workflow=nodes,
        )
        return problems.check(SetSchedule(spec), lambda path: path.removeprefix("schedule."))

    def _target_of(self, message: pb.SetScheduleRequest) -> Node:
        if not message.HasField("workflow"):
            return Call(decode.submit_of((message.task,), new_id=self._new_id, batch=False).tasks[0])
        if message.HasField("task"):
            raise BadRequest("task: set exactly one of task and workflow")
        return read_scheduled_workflow(message.workflow, self._new_id)

    def _trigger_of(self, message: pb.TriggerScheduleRequest, _headers: Mapping[str, str]) -> TriggerSchedule:
        task_id = decode.read_id(message.task_id, "task_id") if message.task_id else self._new_id()
        return check_request(TriggerSchedule(message.name, task_id))


def _list_of(message: pb.ListSchedulesRequest, _headers: Mapping[str, str]) -> ListSchedules:
    return check_request(ListSchedules(message.start, message.limit or PAGE_SCHEDULES_MAX))


def _pause_of(message: pb.ScheduleName, _headers: Mapping[str, str]) -> PauseSchedule:
    return check_request(PauseSchedule(message.name, paused=True))


def _resume_of(message: pb.ScheduleName, _headers: Mapping[str, str]) -> PauseSchedule:
    return check_request(PauseSchedule(message.name, paused=False))


def _delete_of(message: pb.ScheduleName, _headers: Mapping[str, str]) -> DeleteSchedule:
    return check_request(DeleteSchedule(message.name))


def _schedule(_request: Request, view: ScheduleView) -> pb.Schedule:
    runs = [
        pb.ScheduleRun(
            task_id=ids.to_text(run.task_id),
            due_at=encode.stamp(run.due_ms),
            status=TaskStatus.Name(run.state),
        )
        for run in view.runs
    ]
    return pb.Schedule(
        name=view.name,
        task_type=view.task_type,
        queue=view.queue,
        cron=view.cron,
        tz=view.tz,
        every_seconds=view.every_ms / 1000,
        overlap=view.overlap,
        missed=view.missed,
        paused=view.paused,
        declared=view.declared,
        next_run_at=encode.optional_stamp(view.next_run_ms),
        runs=runs,
        workflow=view.workflow,
    )


def _page(request: ListSchedules, page: SchedulePage) -> pb.ListSchedulesResponse:
    schedules = [_schedule(request, view) for view in page.schedules]
    return pb.ListSchedulesResponse(schedules=schedules, total=page.total, next_start=page.next_start)


def _triggered(_request: TriggerSchedule, run: TaskRef) -> pb.TriggerScheduleResponse:
    return pb.TriggerScheduleResponse(task_id=ids.to_text(run.task_id), status=TaskStatus.Name(run.state))


def _deleted(_request: DeleteSchedule, reply: ScheduleDeleted) -> pb.DeleteScheduleResponse:
    return pb.DeleteScheduleResponse(existed=reply.existed)
