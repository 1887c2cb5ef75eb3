"""Messages of answers. A caller asks with a `Signal` that has `is_asked`, and then reads the answer."""

from hashlib import sha256
from typing import Annotated, NamedTuple

from tq.errors import BadRequest
from tq.messages.requests import LEADER, LINEARIZABLE, LOCAL
from tq.model import limits
from tq.model.bounds import Bounds, LongText, Uuid
from tq.model.ids import ID_BYTES

UNANSWERED, REPLIED, REJECTED, NO_REPLY = range(4)
"""Answer states; see `Answer`."""


class NewAnswer(NamedTuple):
    """What a task answers to the asked signal with this id. See `Answer` for `value` and `reason`."""

    signal_id: Uuid
    state: Annotated[int, Bounds(REPLIED, REJECTED)] = REPLIED
    value: Annotated[bytes, Bounds(0, limits.STEP_BYTES_MAX)] = b""
    reason: Annotated[str, Bounds(0, limits.STEP_ERROR_CHARS_MAX, multiline=True, truncate=True)] = ""


class ReadAnswer(NamedTuple):
    """Get the answer to an asked signal, waiting up to `wait_ms` while it is UNANSWERED.

    A node that is behind does not know a new signal, so repeat a NO_REPLY with LINEARIZABLE to confirm it.
    """

    task_id: Uuid
    signal_id: Uuid
    wait_ms: Annotated[int, Bounds(0, limits.GET_WAIT_MS_MAX)] = 0
    consistency: Annotated[int, Bounds(LOCAL, LINEARIZABLE)] = LEADER


class Answer(NamedTuple):
    """The answer to an asked signal.

    state: REPLIED and REJECTED are final. NO_REPLY means that the task has ended, or no longer has the
    signal.
    value: a reply, as msgpack. If the task encrypts its values, a rejection has its reason here.
    reason: why it is REJECTED or NO_REPLY.
    """

    state: Annotated[int, Bounds(UNANSWERED, NO_REPLY)]
    value: bytes = b""
    reason: LongText = ""


def message_id(task_id: bytes, key: object) -> bytes:
    """Return the id of the signal that this task gets under this key. Raises BadRequest for a bad key."""
    if not (isinstance(key, str) and 0 < len(key) <= limits.MESSAGE_KEY_CHARS_MAX):
        raise BadRequest(
            f"key: must be a string of 1 to {limits.MESSAGE_KEY_CHARS_MAX} characters, not {key!r:.80}"
        )
    return sha256(task_id + key.encode(errors="surrogatepass")).digest()[:ID_BYTES]
