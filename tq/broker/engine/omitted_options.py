"""Gives submitted tasks the options that workers declare for their types, where a sender left them out."""

import re
from asyncio import AbstractEventLoop
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import cached_property, partial
from string import Formatter
from typing import Any, NamedTuple

from tq.broker.backend import Handler, HandlerTable, Peer, ReplyCallback
from tq.broker.machine.state import Declaration, MachineState
from tq.errors import BadRequest
from tq.messages import Request, ScheduleSpec, SetSchedule, Submit, SubmitWorkflow, WorkflowNode
from tq.messages.declared import DeclaredOptions
from tq.model.metadata import JSON_ARGUMENTS, LIMITS_OFF
from tq.model.options import early_expiry_error
from tq.model.parameters import Parameters, name_arguments, read_call
from tq.model.parsing import cost_permille, fit_key
from tq.model.payloads import readable_payload
from tq.model.task import OMITS_OTHERS, OMITS_PRIORITY, OMITS_QUEUE, FlowSpec, RateSpec, TaskSpec

DECODED_BYTES_MAX = 1024 * 1024
"""The largest payload that the leader decodes to format its keys, and how much it decodes without a pause."""
SLICE_TASKS_MAX = 1_000
"""How many tasks get their declared options before the event loop does other work."""

_FIELD_PART = re.compile(r"(?<=\[)[^\]]+|[^.\[\]]+")
_MERGING = ("unique", "debounce")
_NO_FLOW = FlowSpec()

type _Slices[T] = Generator[None, None, T]
"""A generator that yields wherever its work may pause for the event loop."""
type _Refuse = Callable[[BadRequest], None]


def _raise(error: BadRequest) -> None:
    raise error


class _Job(NamedTuple):
    slices: _Slices[Request]
    handler: Handler
    on_reply: ReplyCallback


class OmittedOptions:
    """Adds the declared options to requests that submit tasks. A long one delays its client's later ones."""

    def __init__(self, loop: AbstractEventLoop, state: MachineState, now_ms: Callable[[], int]) -> None:
        self._loop = loop
        self._state = state
        self._now_ms = now_ms
        self._jobs: dict[Peer, deque[_Job]] = {}

    def guard(self, handlers: HandlerTable) -> HandlerTable:
        """Wrap the handlers that submit tasks, so that their requests first get the declared options."""
        state, jobs, submit = self._state, self._jobs, handlers[Submit]

        def completing(handler: Handler, complete: Callable[[Completion, Any], _Slices[Request]]) -> Handler:
            def handle(peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
                if not (state.declared or jobs):
                    handler(peer, request, on_reply)
                    return
                job = _Job(complete(Completion(state.declared, self._now_ms), request), handler, on_reply)
                if peer in jobs:
                    jobs[peer].append(job)
                elif not _advance(peer, job):
                    jobs[peer] = deque([job])
                    self._loop.call_soon(self._resume, peer)

            return handle

        complete_and_submit = completing(submit, Completion.submit)

        def handle_submit(peer: Peer, request: Submit, on_reply: ReplyCallback) -> None:
            if declared := state.declared:
                for task in request.tasks:
                    if task.omitted and task.task_type in declared:
                        complete_and_submit(peer, request, on_reply)
                        return
            (complete_and_submit if jobs else submit)(peer, request, on_reply)

        return handlers | {
            Submit: handle_submit,
            SubmitWorkflow: completing(handlers[SubmitWorkflow], Completion.workflow),
            SetSchedule: completing(handlers[SetSchedule], Completion.schedule),
        }

    def _resume(self, peer: Peer) -> None:
        jobs = self._jobs[peer]
        if _advance(peer, jobs[0]):
            jobs.popleft()
        if jobs:
            self._loop.call_soon(self._resume, peer)
        else:
            del self._jobs[peer]


def _advance(peer: Peer, job: _Job) -> bool:
    """Run a job up to its next pause, and return whether it is done."""
    try:
        next(job.slices)
    except StopIteration as end:
        job.handler(peer, end.value, job.on_reply)
    except BadRequest as error:
        job.on_reply(error)
    else:
        return False
    return True


class Completion:
    """Adds the declared options to the tasks of one request.

    Raises BadRequest if a key cannot be formatted, or an expiry is too early.
    """

    def __init__(self, declared: Mapping[str, Declaration], now_ms: Callable[[], int]) -> None:
        self._declared = declared
        self._now_ms = now_ms
        self._is_template = False
        self._decoded_bytes = 0

    def submit(self, request: Submit) -> _Slices[Submit]:
        return request._replace(tasks=(yield from self._each(self._task, request.tasks)))

    def workflow(self, request: SubmitWorkflow) -> _Slices[SubmitWorkflow]:
        if (undo := request.compensation) is not None:
            undo = undo._replace(nodes=(yield from self._each(self._node, undo.nodes)))
        return request._replace(nodes=(yield from self._each(self._node, request.nodes)), compensation=undo)

    def accepted_task(self, task: TaskSpec, *, is_member: bool, problems: list[BadRequest]) -> TaskSpec:
        """Add the declared options to a task that was accepted already.

        `problems` gets what would have refused it.

        A key that cannot be formatted is empty, and an expiry that is too early is left out.
        """
        return self._task(task, _MERGING if is_member else (), problems.append)

    def _each[T](self, complete: Callable[[T], T], items: Sequence[T]) -> _Slices[tuple[T, ...]]:
        completed: list[T] = []
        for item in items:
            if (
                self._decoded_bytes >= DECODED_BYTES_MAX
                or len(completed) % SLICE_TASKS_MAX == SLICE_TASKS_MAX - 1
            ):
                self._decoded_bytes = 0
                yield
            completed.append(complete(item))
        return tuple(completed)

    def schedule(self, request: SetSchedule) -> _Slices[SetSchedule]:
        return request._replace(schedule=(yield from self.schedule_spec(request.schedule)))

    def schedule_spec(self, spec: ScheduleSpec) -> _Slices[ScheduleSpec]:
        """Complete a schedule with the declared options.

        The expiry of a schedule's task counts from each due time, so the schedule takes it.
        """
        self._is_template = True
        if spec.workflow:
            return spec._replace(workflow=(yield from self._each(self._node, spec.workflow)))
        found = self._declared.get(spec.task.task_type) if spec.task.omitted & OMITS_OTHERS else None
        expires_ms = spec.expires_ms or (found.options.expires_ms if found else 0)
        return spec._replace(task=self._task(spec.task), expires_ms=expires_ms)

    def _node(self, node: WorkflowNode) -> WorkflowNode:
        """Add the declared options to one task of a workflow, and to its error handler.

        A member cannot be merged with another task, so it gets no unique key or debounce.
        """
        if (handler := node.on_error) is not None:
            node = node._replace(on_error=handler._replace(task=self._task(handler.task, _MERGING)))
        return node._replace(task=self._task(node.task, _MERGING)) if node.task.omitted else node

    def _task(self, task: TaskSpec, off: tuple[str, ...] = (), refuse: _Refuse = _raise) -> TaskSpec:
        """Add the declared options to a task, except the kinds of limit that `off` names."""
        omitted = task.omitted
        if not omitted or (found := self._declared.get(task.task_type)) is None:
            return task
        options = found.options
        timeout_ms, max_retries, retry = options.for_attempts(
            omitted, task.timeout_ms, task.max_retries, task.retry
        )
        task = task._replace(
            queue=options.queue if omitted & OMITS_QUEUE else task.queue,
            priority=options.priority if omitted & OMITS_PRIORITY else task.priority,
            timeout_ms=timeout_ms,
            max_retries=max_retries,
            retry=retry,
            omitted=0,
        )
        if not omitted & OMITS_OTHERS:
            return task
        keys = _Keys(options, partial(self._arguments, task, options.parameters), refuse)
        task = _with_limits(task, options, keys, (*off, *task.metadata.get(LIMITS_OFF, "").split(",")))
        if options.expires_ms and not (task.expires_at_ms or self._is_template):
            now_ms = self._now_ms()
            expiring = task._replace(expires_at_ms=now_ms + options.expires_ms)
            if (error := early_expiry_error(expiring, now_ms)) is None:
                return expiring
            refuse(error)
        return task

    def _arguments(self, task: TaskSpec, parameters: Parameters) -> _Arguments:
        """Decode a task's arguments. Raises ValueError."""
        if not task.payload:
            return _Arguments({})
        if len(task.payload) > DECODED_BYTES_MAX:
            raise ValueError(f"the broker reads keys from only {DECODED_BYTES_MAX:,} bytes of a payload")
        self._decoded_bytes += len(task.payload)
        if JSON_ARGUMENTS in task.metadata:  # the previous result will be its first argument
            parameters = parameters.without_first()
        if (readable := readable_payload(task.payload, DECODED_BYTES_MAX)) is not None:
            if (named := name_arguments(*readable, [parameters])) is not None:
                return _Arguments({name.removesuffix("[]"): value for name, value in named})
            if (call := read_call(*readable, parameters)) is not None:
                return _Arguments(call[1], has_unnamed=bool(call[0]))
        raise ValueError("the payload is not a readable call of this task")


class _Arguments(NamedTuple):
    by_name: dict[str, Any]
    has_unnamed: bool = False
    """Whether the call has positional arguments with unknown names, so that no default can be assumed."""


def _with_limits(task: TaskSpec, options: DeclaredOptions, keys: _Keys, off: tuple[str, ...]) -> TaskSpec:
    """Give a task each declared kind of limit that it lacks, and the declared TTLs."""
    flow = task.flow
    # `unique` keeps the first arguments and a debounce the latest, so neither joins the sender's other one.
    is_merged = bool(task.unique_key or (flow and flow.debounce_ms))
    if options.flow is not None:
        flow = _flow_of(flow or _NO_FLOW, options.flow, keys, (*off, "debounce") if is_merged else off)
    unique_key = task.unique_key
    if options.unique and not is_merged and "unique" not in off:
        unique_key = keys.key("unique", options.unique)
    return task._replace(
        flow=None if flow == _NO_FLOW else flow,
        unique_key=unique_key,
        unique_ttl_ms=task.unique_ttl_ms or (options.unique_ttl_ms if unique_key else 0),
        result_ttl_ms=task.result_ttl_ms or options.result_ttl_ms,
    )


def _flow_of(flow: FlowSpec, declared: FlowSpec, keys: _Keys, off: tuple[str, ...]) -> FlowSpec:
    places, rates = list(flow.concurrency_limits), list(flow.rates)
    if not places and "concurrency" not in off:
        places = [
            each._replace(key=keys.key("concurrency", each.key)) for each in declared.concurrency_limits
        ]
    if not rates and "rate" not in off:
        rates = [keys.rate(position, each) for position, each in enumerate(declared.rates)]
    flow = flow.with_limits(places, rates)
    if declared.fair_key and not flow.fair_key and "fair_by" not in off:
        flow = flow._replace(fair_key=keys.key("fair_by", declared.fair_key))
    if declared.debounce_ms and "debounce" not in off:
        flow = flow._replace(
            debounce_ms=declared.debounce_ms,
            debounce_key=keys.key("debounce", declared.debounce_key),
            debounce_max_wait_ms=declared.debounce_max_wait_ms,
        )
    if (breaker := declared.breaker) and not flow.breaker and "breaker" not in off:
        flow = flow._replace(breaker=breaker._replace(key=keys.key("breaker", breaker.key)))
    return flow


class _Keys:
    """Fills key templates, such as "{tenant}", from a task's arguments as its App would. Scalars only."""

    def __init__(
        self, options: DeclaredOptions, read_arguments: Callable[[], _Arguments], refuse: _Refuse
    ) -> None:
        self._options = options
        self._read_arguments = read_arguments
        self._refuse = refuse

    @cached_property
    def _arguments(self) -> _Arguments:
        return self._read_arguments()

    def key(self, limit: str, template: str) -> str:
        try:
            return fit_key(self._format(template))
        except (LookupError, ValueError) as error:
            problem = str(error)
        self._refuse(self._refusal(limit, template, problem))
        return ""

    def rate(self, position: int, rate: RateSpec) -> RateSpec:
        rate = rate._replace(key=self.key("rate", rate.key))
        if not (template := "".join(self._options.costs[position : position + 1])):
            return rate
        try:
            return rate._replace(cost_permille=cost_permille(float(self._format(template))))
        except (LookupError, ValueError, BadRequest) as error:
            problem = str(error)
        self._refuse(self._refusal("rate", template, problem))
        return rate

    def _format(self, template: str) -> str:
        pieces = []
        for literal, field, format_spec, conversion in Formatter().parse(template):
            if format_spec or conversion:
                raise ValueError(f"only an App can apply the format of {{{field}}}")
            pieces += [literal, self._text_of(field) if field is not None else ""]
        return "".join(pieces)

    def _text_of(self, field: str) -> str:
        parts = _FIELD_PART.findall(field)
        value: Any = self._arguments.by_name
        if not any(name in value for name in parts[:1]):
            if self._arguments.has_unnamed:
                raise LookupError(f"the payload does not name {field}, and its position is ambiguous")
            if field in (defaults := dict(self._options.defaults)):
                return defaults[field]
        try:
            for part in parts:
                value = value[int(part) if isinstance(value, list) else part]
        except LookupError, TypeError, ValueError:
            raise LookupError(f"the payload has no {field}") from None
        if isinstance(value, dict | list):
            raise ValueError(f"{field} is neither a string nor a number")
        return str(value)

    def _refusal(self, limit: str, template: str, problem: str) -> BadRequest:
        return BadRequest(
            f"{self._options.task_type} declares {limit} with the template {template!r:.100}, but {problem};"
            f' set that limit in the request, or turn it off with the metadata {{"{LIMITS_OFF}": "{limit}"}}'
        )
