"""What a step needs from its run in order to be a database transaction. `tq.integrations.once` uses it."""

from collections.abc import Callable, Mapping, Sequence
from types import FunctionType
from typing import Any, NoReturn

from tq.app.control import InDoubt, ReplayFailed
from tq.app.steps.exchanges import EndRun, Exchange, ask
from tq.app.steps.inputs.given import SUPPLIED_ARGUMENTS
from tq.app.steps.keys import Key, refusal
from tq.app.steps.run.operations import Shared
from tq.app.steps.saved import digests
from tq.app.steps.saved.values import unreadable
from tq.app.values.classes import ValueTypes
from tq.app.values.encryption import encrypt
from tq.app.values.serialization import pack_step_value, unpack_result
from tq.errors import BadRequest, TqError
from tq.messages.workflows import LoadSteps
from tq.model.limits import STEP_BYTES_MAX, STEPS_MAX

_MARK = "_tq_is_transaction"


def mark_transaction(function: Callable[..., object], supplied: int) -> None:
    """Declare that a step's function runs a transaction. A replay must know that without calling it.

    supplied: see `SUPPLIED_ARGUMENTS`.
    """
    setattr(function, _MARK, True)
    setattr(function, SUPPLIED_ARGUMENTS, supplied)


def is_transaction(function: Callable[..., object]) -> bool:
    return type(function) is FunctionType and hasattr(function, _MARK)


class Transactions:
    """The steps of one run that are database transactions."""

    def __init__(self, shared: Shared, types: ValueTypes) -> None:
        self._shared = shared
        self._types = types
        self._keys: set[Key] = set()

    def declare(
        self, key: Key, function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> TransactionStep:
        """Note that a running step is a transaction. Its function must return only after the commit."""
        self._keys.add(key)
        arguments = digests.of_arguments(args, kwargs, self._shared.replay.values.encryption)
        return TransactionStep(self._shared, key, self._types.extended(function), arguments)

    def check_inner(self, outer: Key, name: str) -> None:
        """Refuse a step or wait inside a transaction, because a rollback could not undo it."""
        if outer in self._keys:
            problem = f"a transaction cannot contain steps or waits; move {name!r:.80} out of it"
            raise refusal(outer, BadRequest(problem))

    def check_publish(self, outer: Key) -> None:
        """Refuse a publish inside a transaction. A rollback would leave it, and a repeat would skip it."""
        if outer in self._keys:
            raise refusal(
                outer, BadRequest("a transaction cannot publish a value; move ctx.publish after it")
            )

    def on_save_refused(self, key: Key, error: TqError) -> None:
        """Park the task if a transaction has committed but its step cannot be saved.

        The task's code would mistake the error for a rollback.
        """
        if key in self._keys:
            raise EndRun(ReplayFailed(f"{key} has committed, but cannot be saved: {error.text}"))


class TransactionStep:
    """One running step that is a transaction. `arguments` is the digest of its arguments."""

    def __init__(self, shared: Shared, key: Key, types: ValueTypes, arguments: bytes) -> None:
        self.key = key
        self.arguments = arguments
        self._shared = shared
        self._values = shared.replay.values
        self._types = types

    def has_other_arguments(self, stored: bytes) -> bool:
        return digests.differ(stored, self.arguments)

    def check_lease(self) -> None:
        """Ask the broker, and raise `Stopped` if this attempt no longer holds the task."""
        self._shared.exchanges.run(self.key, self._reading_no_steps())

    async def acheck_lease(self) -> None:
        await self._shared.exchanges.arun(self.key, self._reading_no_steps())

    def _reading_no_steps(self) -> Exchange[object]:
        delivery = self._shared.context.delivery
        return ask(LoadSteps(delivery.task_id, delivery.token, STEPS_MAX, replays_failures=True))

    def pack(self, value: object) -> tuple[bytes, Any]:
        """Return a result as it is stored, and as a replay will see it. Raises if either is impossible."""
        try:
            plain = pack_step_value(value, self._types, "the result", can_offload=False)
            stored = encrypt(plain, self._values.encryption, "the result", bytes_max=STEP_BYTES_MAX)
            return stored, unpack_result(plain, self._types)
        except TqError as error:
            raise refusal(self.key, error) from error

    def unpack(self, stored: bytes) -> Any:
        """Return a stored result, or park the task if this worker cannot read it."""
        try:
            return self._values.decode(self.key, stored, self._types, unpack_result)
        except BadRequest as error:
            raise unreadable(self.key, error) from None

    def park(self, reason: str) -> NoReturn:
        raise EndRun(ReplayFailed(reason))

    def fail_in_doubt(self, error: Exception) -> NoReturn:
        """Fail the attempt because the commit's outcome is unknown. The task's code cannot catch that."""
        cause = f"{type(error).__name__}: {error}".partition("\n")[0]
        raise EndRun(InDoubt(f"the database cannot say whether {self.key} has committed: {cause}"))
