"""Bounds the large values of steps in the replies of one entry, which are all in memory at once.

Admission reserves room for a value of the usual size, since room for the largest would let only a dozen steps
share an entry. A request beyond the bound has had its effect, and is safe to repeat. Replies are not state.
"""

from collections.abc import Callable

from tq.broker.machine.state import MachineState
from tq.errors import BrokerUnavailable, TqError
from tq.messages import Step
from tq.model.limits import USUAL_STEP_BYTES

REPLIED_BYTES_MAX = 64 * 1024 * 1024
RETRY_MS = 20


def with_bounded_replies[Command](
    handler: Callable[[MachineState, Command], Step | TqError],
) -> Callable[[MachineState, Command], Step | TqError]:
    def handle(state: MachineState, command: Command) -> Step | TqError:
        reply = handler(state, command)
        if type(reply) is not Step or reply.value_bytes <= USUAL_STEP_BYTES:
            return reply
        state.workflows.replied_bytes += reply.value_bytes
        if state.workflows.replied_bytes <= REPLIED_BYTES_MAX:
            return reply
        return BrokerUnavailable("many large values are being read; try again", retry_after_ms=RETRY_MS)

    return handle
