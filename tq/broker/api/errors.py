"""Translate tq errors for REST and gRPC.

One table covers every error class, so the two APIs agree. Whether a request may be retried is given
separately, by the error's `outcome`.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from tq import errors
from tq.errors import BadRequest, OutcomeUnknown, PayloadTooLarge, TqError
from tq.messages import Submit
from tq.model.ids import to_text


class ApiStatus(NamedTuple):
    """The status with which REST and gRPC report one kind of error.

    http: the status code. word: REST's `code`. grpc: the name of a `grpc.StatusCode`.
    """

    http: int
    word: str
    grpc: str


STATUS_OF: dict[str, ApiStatus] = {
    errors.BadRequest.code: ApiStatus(400, "BAD_REQUEST", "INVALID_ARGUMENT"),
    # Not RESOURCE_EXHAUSTED, which clients treat as transient.
    errors.PayloadTooLarge.code: ApiStatus(413, "PAYLOAD_TOO_LARGE", "INVALID_ARGUMENT"),
    errors.TaskNotFound.code: ApiStatus(404, "TASK_NOT_FOUND", "NOT_FOUND"),
    errors.WorkerNotFound.code: ApiStatus(404, "WORKER_NOT_FOUND", "NOT_FOUND"),
    errors.ScheduleNotFound.code: ApiStatus(404, "SCHEDULE_NOT_FOUND", "NOT_FOUND"),
    errors.NamespaceNotFound.code: ApiStatus(404, "NAMESPACE_NOT_FOUND", "NOT_FOUND"),
    errors.InvalidStatus.code: ApiStatus(409, "INVALID_STATUS", "FAILED_PRECONDITION"),
    errors.LeaseLost.code: ApiStatus(409, "LEASE_LOST", "FAILED_PRECONDITION"),
    errors.Unsupported.code: ApiStatus(501, "UNSUPPORTED", "UNIMPLEMENTED"),
    errors.AuthenticationFailed.code: ApiStatus(401, "AUTHENTICATION_FAILED", "UNAUTHENTICATED"),
    errors.PermissionDenied.code: ApiStatus(403, "PERMISSION_DENIED", "PERMISSION_DENIED"),
    errors.ProtocolError.code: ApiStatus(400, "BAD_REQUEST", "INVALID_ARGUMENT"),
    errors.QueueFull.code: ApiStatus(503, "QUEUE_DEPTH_EXCEEDED", "RESOURCE_EXHAUSTED"),
    errors.RateLimited.code: ApiStatus(429, "RATE_LIMIT_EXCEEDED", "RESOURCE_EXHAUSTED"),
    errors.BrokerUnavailable.code: ApiStatus(503, "BROKER_UNAVAILABLE", "UNAVAILABLE"),
    # REST and gRPC clients do not follow redirects to the leader.
    errors.NotLeader.code: ApiStatus(503, "BROKER_UNAVAILABLE", "UNAVAILABLE"),
    errors.TooManyConnections.code: ApiStatus(503, "BROKER_UNAVAILABLE", "UNAVAILABLE"),
    # In gRPC, DEADLINE_EXCEEDED means that the call may have taken effect.
    errors.OutcomeUnknown.code: ApiStatus(504, "OUTCOME_UNKNOWN", "DEADLINE_EXCEEDED"),
    errors.TaskFailed.code: ApiStatus(409, "TASK_FAILED", "FAILED_PRECONDITION"),
    errors.Rejected.code: ApiStatus(422, "MESSAGE_REJECTED", "FAILED_PRECONDITION"),
    errors.NoReply.code: ApiStatus(410, "NO_REPLY", "ABORTED"),
    errors.StoreDamaged.code: ApiStatus(500, "STORE_DAMAGED", "DATA_LOSS"),
    TqError.code: ApiStatus(500, "INTERNAL", "INTERNAL"),
}


def status_of(error: TqError) -> ApiStatus:
    return STATUS_OF[error.code]


_PATH = re.compile(r"(?:^|(?<=; ))[\w.\[\]]+(?=: )")
"""Matches each field path in `tasks[3].priority: 300 is out of range; tasks[4].queue: ...`."""


def renamed(error: TqError, name: Callable[[str], str]) -> TqError:
    """Rewrite the field paths in a validation error to the API's own field names."""
    if not isinstance(error, BadRequest | PayloadTooLarge):
        return error
    return type(error)(_PATH.sub(lambda found: name(found[0]), error.text))


def with_task_ids(error: TqError, request: object) -> TqError:
    """Attach the task ids to a submit's unknown outcome, so that the caller can check or resend it.

    Returns a copy, because all requests in a log entry share one error.
    """
    if not isinstance(error, OutcomeUnknown) or not isinstance(request, Submit):
        return error
    copy = OutcomeUnknown(error.text, retry_after_ms=error.retry_after_ms, leader=error.leader)
    copy.task_ids = tuple(to_text(task.task_id) for task in request.tasks)
    return copy
