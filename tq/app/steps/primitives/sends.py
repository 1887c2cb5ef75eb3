"""`ctx.send` and `ctx.send_signal`, which are steps whose functions talk to the broker.

The ids of the tasks and the key of the signal follow from the step's idempotency key, so the broker
recognizes a send that was made but not saved. The arguments play no part, because one may be a timestamp.
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from operator import call, methodcaller
from typing import Any, Protocol, TypeAlias

from tq.app.idempotency import derive_id
from tq.app.running import RunningTask
from tq.app.sending.asking import SignalValue
from tq.app.sending.connection import AppConnection
from tq.app.sending.handle import Handle, blocking_handle_class, check_handle
from tq.app.steps.deploys.other_inputs import Use
from tq.app.steps.exchanges import REQUEST_SECONDS, once
from tq.app.steps.inputs import given
from tq.app.steps.keys import Key, refusal
from tq.app.steps.primitives.flows import Flows, check_flow
from tq.app.steps.run.operations import AsyncOperation, Operation, complete
from tq.app.steps.run.replay import Replay
from tq.app.steps.saved import digests
from tq.app.steps.saved.fingerprints import StepFingerprint
from tq.app.steps.saved.transfers import transfer
from tq.app.tasks.workflows import Signature, Workflow, calls_of, receiver_of
from tq.app.unique_keys import check_holder
from tq.errors import BadRequest, TqError
from tq.messages import Delivery, Existing
from tq.messages.workflows import STEP
from tq.model import ids
from tq.workflows.tree import Call, Node, with_ids

Work: TypeAlias = Callable[..., Coroutine[Any, Any, Any]]

CLOSED_RECEIVER_TIMEOUT = "30s"
"""How long one attempt waits for a closed unique task to end, so that a new one can take the signal."""
_RECEIVER_STEP = "receiver"
_NO_USE = Use(("",), given.Inputs({}), ())


class Runner(Protocol):
    """The methods of `Steps` that `Sends` needs."""

    replay: Replay

    def perform_inside[R](
        self, outer: Operation, kind: int, name: str, body: Callable[..., Awaitable[R]], *args: object
    ) -> Awaitable[R]: ...

    async def step(
        self,
        op: Operation,
        function: Callable[..., Any],
        args: Sequence[object],
        kwargs: Mapping[str, object],
        stands_for: tuple[Use, StepFingerprint] | None = None,
    ) -> Any: ...


class Sends:
    """Implements `ctx.send` and `ctx.send_signal` for one run."""

    def __init__(self, steps: Runner, context: RunningTask, connection: AppConnection, flows: Flows) -> None:
        self._steps = steps
        self._context = context
        self._connection = connection
        self._flows = flows

    async def send[R](self, op: Operation, flow: Workflow[R]) -> Handle[R]:
        check_flow(op.key, flow, "the second argument")

        async def submit() -> str:
            root = await self._flows.of_send(op, flow)
            root = with_ids(root, partial(derive_id, self._context.idempotency_key))
            return await _submit(op, flow, root, self._context.delivery)

        use = self._flows.use_of(op.key, flow)
        task_id = await self._step(op, submit, use, self._flows.fingerprint_of(flow, use))
        cls = Handle if isinstance(op, AsyncOperation) else blocking_handle_class()
        return flow._handle(self._connection, task_id, cls)

    async def signal(self, op: Operation, to: object, signal: str, value: object, start: bool) -> None:
        with _refusing(op.key):
            receiver = receiver_of(to, self._connection, self._connection.value_types, start=start)
            check_handle(self._connection, receiver, "the receiver")
            _check_signal_name(signal)
        keys = self._steps.replay.values.encryption
        address: str | bytes
        if isinstance(receiver, Handle):
            address = receiver.id
        else:
            address = digests.without_samples(digests.of_workflow(receiver, keys))
        whole_digests = partial(digests.of_bindings, {}, (address, signal, value), {}, keys)
        to = address if isinstance(receiver, Handle) else given.of_workflow(receiver).arguments
        inputs = given.Inputs({"to": to, "signal": signal, "value": value})
        use = Use(("send_signal",), inputs, self._steps.replay.digester.of_inputs(inputs), whole_digests)
        deliver = partial(self._deliver, op, receiver, signal, value, may_start=start)
        await self._step(op, deliver, use, StepFingerprint(inputs=use.digests))

    async def _deliver(
        self,
        op: Operation,
        receiver: Handle[Any] | Signature[Any],
        signal: str,
        value: object,
        *,
        may_start: bool,
    ) -> None:
        key = self._context.idempotency_key
        stored = await self._stored(op, receiver, value)

        async def send_to(handle: Handle[Any], _left_s: float | None = None) -> None:
            await _request(op, "_signal", handle.id, signal, stored, key=key, may_start=may_start)

        if isinstance(receiver, Handle):
            await send_to(receiver)
            return
        with _refusing(op.key):
            delivery = receiver._start_or_signal(signal, key, CLOSED_RECEIVER_TIMEOUT)
        start = self._starter(
            op, receiver, await self._flows.of_send(op, receiver) if may_start else None, key
        )
        if isinstance(op, AsyncOperation):
            await delivery.arun(self._connection, start, send_to)
        else:
            delivery.run(self._connection, partial(_call_blocking, start), partial(_call_blocking, send_to))

    def _starter(self, op: Operation, receiver: Signature[Any], root: Node | None, key: str) -> Work:
        """Return a function that finds the task which holds a unique key or, given `root`, starts one.

        Only the task that has accepted a signal knows its key, and that task may end before this step is
        repeated. So a repeat must first come to the same tasks. It finds those that it started by their ids,
        and any other because an inner step saved it before the signal was sent.
        """
        replay = self._steps.replay
        unreplayed = len(replay.inside([op.key])) if replay.has_steps_inside(op.key) else 0
        started = 0
        last_id = ""

        async def submit() -> str:
            if root is None:
                with _refusing(op.key):
                    return receiver._required(
                        receiver._found(await _request(op, "call", receiver._finding()))
                    ).id
            return await _submit(op, receiver, with_ids(root, lambda _: derive_id(key, started)), None)

        async def start() -> Handle[Any]:
            nonlocal unreplayed, started, last_id
            if unreplayed:
                unreplayed -= 1
                task_id = await self._inner_step(op, submit)
            elif ids.from_text(task_id := await submit()) == derive_id(key, started):
                started += 1
            elif task_id != last_id:
                await self._inner_step(op, partial(_returning, task_id))
            last_id = task_id
            return Handle(self._connection, task_id)

        return start

    async def _stored(self, op: Operation, receiver: Handle[Any] | Signature[Any], value: object) -> bytes:
        """Serialize, encrypt and offload a signal's value as the receiver's App does."""
        if isinstance(receiver, Handle):
            connection, types = receiver._connection, receiver._types
        else:
            connection, types = receiver._connection(), receiver.result_types()
        with _refusing(op.key):
            packed = SignalValue(connection, types, value)
            if not packed.is_large:
                return packed.store()
        return await op.run(transfer(op.key, partial(packed.store, self._context)), is_save=True)

    async def _step(self, op: Operation, work: Work, use: Use, fingerprint: StepFingerprint) -> Any:
        """Run `work` as a step's function. A replay compares `use` with the fingerprint."""
        function = call if isinstance(op, AsyncOperation) else _call_blocking
        return await self._steps.step(op, function, (work,), {}, (use, fingerprint))

    def _inner_step(self, op: Operation, work: Work) -> Awaitable[Any]:
        return self._steps.perform_inside(
            op, STEP, _RECEIVER_STEP, self._step, work, _NO_USE, StepFingerprint()
        )


def _check_signal_name(signal: object) -> None:
    if not isinstance(signal, str):
        problem = f"the signal's name is of type {type(signal).__name__}"
        raise BadRequest(f"{problem}; write ctx.send_signal(name, to, signal, value)")


async def _submit(op: Operation, flow: Workflow[Any], root: Node, running: Delivery | None) -> str:
    """Submit a send and return its id.

    A single task is no workflow, so it may be unique or debounced, and the id may be another task's.
    """
    if not isinstance(root, Call):
        root_id: str = await _request(op, "submit_workflow", root)
        return root_id
    existing: list[Existing] = []
    task_ids: list[str] = await _request(op, "submit_tasks", [root.task], duplicates=existing)
    for holder in existing:
        check_holder(root.task, holder, next(calls_of(flow))[0], running)
    return task_ids[0]


def _request(op: Operation, method: str, *args: object, **options: object) -> Awaitable[Any]:
    """Call a method of the client, and repeat the call through an outage or a full queue."""
    request = methodcaller(method, *args, call_timeout=REQUEST_SECONDS, **options)
    return op.run(once(request), must_finish=True)


@contextmanager
def _refusing(key: Key) -> Iterator[None]:
    try:
        yield
    except TqError as error:
        raise refusal(key, error) from None


def _call_blocking(work: Work, *args: object) -> Any:
    return complete(work(*args))


async def _returning[R](value: R) -> R:
    return value
