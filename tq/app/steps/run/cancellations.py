"""Saves which steps and waits the task's own code has cancelled, as it does with the losers of a race.

A replay then gives them no outcome. The broker passes a cancelled wait's signal on to the next wait, and
stops a cancelled call's child.
"""

from tq.app.running import RunningTask
from tq.app.steps.deadlines import elapsed_ms
from tq.app.steps.exchanges import BestEffort, Exchange, request
from tq.app.steps.inputs.edits import Changes
from tq.app.steps.keys import Key
from tq.app.steps.run.replay import Replay
from tq.app.values.encryption import encrypt
from tq.app.values.serialization import pack_result
from tq.messages.workflows import CALL, CANCELLED_TEXT, FAILED, NO_PROGRESS, SIGNAL, AwaitStep, SaveStep
from tq.model.limits import STEP_EXCEPTION_BYTES_MAX


class Cancellations:
    """Collects the steps and waits that one run has cancelled.

    Like failures, they are saved once the code begins another step or wait.
    """

    def __init__(self, context: RunningTask, replay: Replay) -> None:
        self.unsaved: dict[Key, SaveStep | AwaitStep] = {}
        self._context = context
        self._replay = replay

    def record_step(self, key: Key, began_s: float, changes: Changes | None) -> None:
        replay = self._replay
        replay.retried.discard(key)
        saving = SaveStep(
            replay.ref(key)._replace(depth=NO_PROGRESS),
            state=FAILED,
            error=CANCELLED_TEXT,
            duration_ms=elapsed_ms(began_s),
        )
        if changes is not None:
            value = changes.around(pack_result(None), STEP_EXCEPTION_BYTES_MAX)
            saving = saving._replace(value=encrypt(value, replay.values.encryption, "its changes"))
        self.unsaved[key] = saving._replace(position=replay.new_position(), is_cancelled=True)

    def record_wait(self, key: Key, opening: AwaitStep) -> None:
        """Record that the task's code has cancelled a wait.

        opening: the request that opens the wait, which may not have reached the broker.
        """
        position = self._replay.new_position()
        self.unsaved[key] = opening._replace(
            position=position, is_cancelled=True, stops_child=key.kind == CALL
        )

    def save(self, *, only_urgent: bool = False) -> Exchange[None]:
        """Save the cancellations in the broker. With `only_urgent`, save only those of signals and calls."""
        for key in [key for key in list(self.unsaved) if key.kind in (SIGNAL, CALL) or not only_urgent]:
            if (message := self.unsaved.get(key)) is None:  # another branch has saved it meanwhile
                continue
            # An attempt that has been stopped cannot save this, but must still save its steps.
            step = yield BestEffort(request(message), is_repeated=True)
            self.unsaved.pop(key, None)
            if step is not None:
                self._replay.unread_signals = step.unread_signals
            elif key.kind == SIGNAL and not self._context.cancelled:
                self._replay.warn(
                    "wait_not_cancelled",
                    f"the broker did not accept that the wait for {key} was cancelled, so"
                    " that wait may still take a signal",
                )
