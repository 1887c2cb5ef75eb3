"""The stored form of a handler's return value: its JSON, or `!` and the reason why it was not kept."""

import json

from tq.app.framework import warn_once
from tq.integrations.rustq import serde
from tq.integrations.rustq.job import BadJob, cut

RESULT_BYTES_MAX = 1024 * 1024
_NOT_KEPT = b"!"


def encode_result(job_type: str, value: object) -> bytes:
    """Serialize a job's result, as empty bytes for None.

    Never raises: the job has succeeded, and failing it would repeat its effects.
    """
    if value is None:
        return b""
    try:
        result = serde.dumps(value)
    except Exception as error:  # noqa: BLE001  a property or serializer of the application may raise anything
        problem, detail = "is not JSON", f"{type(error).__name__}: {error}"
    else:
        if len(result) <= RESULT_BYTES_MAX:
            return result
        problem, detail = f"exceeds {RESULT_BYTES_MAX} bytes as JSON", f"it has {len(result)}"
    # The detail may quote the value, so it is not logged.
    warn_once(f"a job of type {job_type!r} completed, but its result {problem} and was not kept")
    return _NOT_KEPT + cut(f"it {problem} ({detail})").encode()


def decode_result(result: bytes | None) -> object:
    """Decode a job's result.

    Raises BadJob if the value was not kept, or if another program stored something other than JSON.
    """
    if not result:
        return None
    if result.startswith(_NOT_KEPT):
        raise BadJob(f"the job completed, but its result was not kept: {result[1:].decode(errors='replace')}")
    try:
        return json.loads(result)
    except (ValueError, RecursionError) as error:
        raise BadJob(f"the job's result is not JSON ({type(error).__name__})") from error
