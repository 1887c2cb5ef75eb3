"""Shows the tasks of all the worker's processes as requests in `celery.worker.state`, where commands look."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from celery.worker import state

from tq.integrations.celery.leases.message import Message
from tq.integrations.celery.messages import envelope as envelopes
from tq.integrations.celery.tq_worker.node import Node
from tq.integrations.celery.tq_worker.receiving import build_request, parse
from tq.integrations.celery.tq_worker.runner import Runner
from tq.integrations.celery.tq_worker.shared_state import SharedState
from tq.worker.framework import HeldTask, RunningWorker


class HeldRequests:
    """Shows the tasks of all processes to Celery's commands, which run in the main process."""

    def __init__(self, node: Node, shared: SharedState, runner: Runner) -> None:
        self._runner = runner
        self._node = node
        self._shared = shared

    def count_active(self) -> int:
        in_children = sum(self._shared.time_start(task) is not None for task in self._node.worker.tasks())
        return in_children + len(state.active_requests)

    @contextmanager
    def listed(self) -> Iterator[None]:
        """Put the tasks of all the worker's processes into Celery's state for the block.

        A task that runs in a thread has its request already. Every other one gets a copy for the block.
        """
        own = self._runner.started_requests()
        requests, copies = [], []
        for task in self._node.worker.tasks():
            request = own.get((task.delivery.task_id, task.delivery.token))
            if request is None:
                if (request := self._copy(task)) is None:
                    continue
                copies.append(request)
            state.requests[request.id] = request
            request.terminate = _Job(self._node.worker, task, request).terminate
            requests.append(request)
        try:
            yield
        finally:
            for request in copies:
                state.reserved_requests.discard(request)
                state.active_requests.discard(request)
            for request in requests:
                del request.terminate
                if request not in state.active_requests:
                    state.requests.pop(request.id, None)

    def _copy(self, task: HeldTask) -> Any:
        with suppress(Exception):  # a malformed or unknown task, which is about to become a dead letter
            message = Message(envelopes.decode(task.delivery.payload), None)
            message.delivery_info["redelivered"] = task.delivery.attempt > 1
            request = build_request(self._node, message, parse(self._node, message))
            state.reserved_requests.add(request)
            if (time_start := self._shared.time_start(task)) is not None:
                request.time_start, request.worker_pid = time_start, task.pid
                request.acknowledged = not request.task.acks_late
                state.active_requests.add(request)
            return request
        return None


class _Job(NamedTuple):
    """Stands in for the pool in `Request.terminate`, since a pid does not identify a thread's task."""

    worker: RunningWorker
    task: HeldTask
    request: Any

    def terminate(self, _pool: object, signal: object = None) -> None:
        # Celery would wait for a reserved task to start, which a copy never does.
        self.request.time_start = self.request.time_start or time.time()
        type(self.request).terminate(self.request, self, signal)

    def terminate_job(self, _pid: int, _signal: object) -> None:
        self.worker.cancel(self.task.delivery, "terminated")
