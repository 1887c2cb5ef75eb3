"""rustq's job document, used in messages and in the store: JSON with keys in rustq's order.

tq's extra fields go under the key `tq`, which rustq ignores when reading and drops when writing.
"""

import json
import re
from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from tq.errors import BadRequest
from tq.integrations.rustq.backoff import DEFAULT_BACKOFF, BackoffStrategy
from tq.integrations.rustq.serde import dumps, encode
from tq.model.task import NAME_CHARS_MAX, PAYLOAD_BYTES_MAX

DOCUMENT_BYTES_MAX = 5 * PAYLOAD_BYTES_MAX
"""The largest job document. Its payload is an array of numbers, of up to four characters per byte."""
ERROR_CHARS_MAX = 4_000
COUNT_MAX = 2**32 - 1
SECONDS_MAX = 2**63 - 1


class JobStatus(StrEnum):
    """The status of a job, by rustq's names."""

    PENDING = "Pending"
    PROCESSING = "Processing"
    COMPLETED = "Completed"
    FAILED = "Failed"
    CANCELLED = "Cancelled"

    @classmethod
    def of(cls, text: str) -> JobStatus:
        """Parse a status. As in rustq, an unknown one is Pending."""
        return cls(text) if text in _STATUSES else cls.PENDING


_STATUSES = frozenset(JobStatus)


class BadJob(ValueError):
    """The document is not a valid job. The message never quotes its contents."""


class Additions(NamedTuple):
    """The fields that tq adds to a job.

    `priority` is 0-255, `timeout_ms` is 0 for no limit, and `due_ms` is the earliest start in Unix
    milliseconds, or 0.
    """

    queue: str = ""
    priority: int = 150
    timeout_ms: int = 0
    due_ms: int = 0


NO_ADDITIONS = Additions()


class Job(NamedTuple):
    """A job. Times are Unix seconds. The store's status key takes precedence over `status`."""

    id: str
    job_type: str
    payload: bytes
    status: JobStatus = JobStatus.PENDING
    created_at: int = 0
    updated_at: int = 0
    retry_count: int = 0
    max_retries: int = 3
    last_error: str | None = None
    backoff: BackoffStrategy = DEFAULT_BACKOFF
    additions: Additions = NO_ADDITIONS

    @property
    def data(self) -> object:
        """The decoded payload. Raises ValueError if it is not JSON."""
        return json.loads(self.payload)

    @property
    def can_retry(self) -> bool:
        return self.retry_count < self.max_retries

    def failed_again(self, error: str, now_s: int) -> Job:
        """Return the job for its next attempt."""
        return self._replace(
            retry_count=self.retry_count + 1,
            last_error=cut(error),
            updated_at=now_s,
            status=JobStatus.PENDING,
        )

    def failed_for_good(self, error: str, now_s: int) -> Job:
        return self._replace(last_error=cut(error), updated_at=now_s)


def due_ms(job: Job) -> int:
    """A Pending job's due time in Unix milliseconds."""
    if not job.retry_count:
        return job.additions.due_ms
    return job.updated_at * 1000 + job.backoff.delay_ms(job.retry_count - 1)


def cut(error: str) -> str:
    """Truncate to ERROR_CHARS_MAX characters and replace any that UTF-8 cannot encode."""
    return error[:ERROR_CHARS_MAX].encode("utf-8", "replace").decode()


def encode_data(data: object) -> bytes:
    """Serialize a payload. Raises BadRequest if it is too large or not JSON-serializable."""
    if isinstance(data, bytes | bytearray | set | frozenset):  # Probably encoded already, or a mistyped dict.
        raise BadRequest(
            f"the data of a job must be JSON; put the {type(data).__name__} in a dict or dataclass"
        )
    try:
        payload = dumps(data)
    except (TypeError, ValueError, RecursionError) as error:
        raise BadRequest(f"the data of a job must be JSON: {error}") from error
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise BadRequest(
            f"the data has {len(payload)} bytes as JSON, at most {PAYLOAD_BYTES_MAX} are allowed"
        )
    return payload


# ---------------------------------------------------------------- to the wire

_BACKOFFS: Mapping[BackoffStrategy, str] = {
    DEFAULT_BACKOFF: json.dumps(DEFAULT_BACKOFF.to_wire(), separators=(",", ":"))
}


def to_json(job: Job) -> bytes:
    """Serialize a job, byte for byte as rustq does apart from the `tq` key."""
    backoff = _BACKOFFS.get(job.backoff) or json.dumps(job.backoff.to_wire(), separators=(",", ":"))
    error = "null" if job.last_error is None else encode(job.last_error)
    payload = str(list(job.payload)).replace(" ", "")
    return (
        f'{{"id":{encode(job.id)},"job_type":{encode(job.job_type)},"payload":{payload},'
        f'"status":"{job.status.value}",'
        f'"created_at":{job.created_at},"updated_at":{job.updated_at},"retry_count":{job.retry_count},'
        f'"max_retries":{job.max_retries},"last_error":{error},"backoff":{backoff}{_added(job.additions)}}}'
    ).encode()


def _added(additions: Additions) -> str:
    if additions == NO_ADDITIONS:
        return ""
    return (
        f',"tq":{{"queue":{encode(additions.queue)},"priority":{additions.priority},'
        f'"timeout_ms":{additions.timeout_ms},"due_ms":{additions.due_ms}}}'
    )


# ---------------------------------------------------------------- from the wire

_LEADING_ID = re.compile(rb'\{"id":"([\w-]{1,255})"')


def id_of(document: bytes) -> str:
    """Return the job's id, or an empty string. Avoids parsing a document that tq or rustq wrote."""
    if leading := _LEADING_ID.match(document):
        return leading[1].decode()
    try:
        return from_json(document).id
    except BadJob:
        return ""


def from_json(document: bytes) -> Job:
    """Parse a job document. Raises BadJob, naming the invalid part."""
    if len(document) > DOCUMENT_BYTES_MAX:
        raise BadJob(f"{len(document)} bytes, at most {DOCUMENT_BYTES_MAX} are read")
    try:
        value = json.loads(document)
    except (ValueError, RecursionError) as error:
        raise BadJob(f"not JSON ({type(error).__name__})") from error
    if not isinstance(value, dict):
        raise BadJob(f"not a JSON object but {type(value).__name__}")
    return _job(value)


def _job(value: dict[str, object]) -> Job:
    try:
        backoff = BackoffStrategy.from_wire(_required(value, "backoff"))
    except BadJob:
        raise
    except ValueError as error:
        raise BadJob(str(error)) from error
    status = _string(value, "status")
    if status not in _STATUSES:
        raise BadJob("status is not one of rustq's")
    return Job(
        _name(value, "id"),
        _string(value, "job_type"),  # rustq allows any; one that has no handler fails the job
        _payload(_required(value, "payload")),
        JobStatus(status),
        _number(value, "created_at", -SECONDS_MAX, SECONDS_MAX),
        _number(value, "updated_at", -SECONDS_MAX, SECONDS_MAX),
        _number(value, "retry_count", 0, COUNT_MAX),
        _number(value, "max_retries", 0, COUNT_MAX),
        _error(value.get("last_error")),
        backoff,
        _additions(value.get("tq")),
    )


def _required(value: dict[str, object], key: str) -> object:
    try:
        return value[key]
    except KeyError:
        raise BadJob(f"the key {key} is missing") from None


def _string(value: dict[str, object], key: str) -> str:
    found = _required(value, key)
    if not isinstance(found, str):
        raise BadJob(f"{key} is {type(found).__name__}, not a string")
    if not found.isascii():
        try:
            found.encode()
        except UnicodeEncodeError:
            raise BadJob(f"{key} has an unpaired surrogate") from None
    return found


def _name(value: dict[str, object], key: str) -> str:
    found = _string(value, key)
    if not 1 <= len(found) <= NAME_CHARS_MAX:
        raise BadJob(f"{key} has {len(found)} characters; 1 to {NAME_CHARS_MAX} are allowed")
    return found


def _number(value: dict[str, object], key: str, low: int, high: int) -> int:
    found = _required(value, key)
    if type(found) is not int or not low <= found <= high:
        raise BadJob(f"{key} is not an integer in its range")
    return found


def _payload(value: object) -> bytes:
    if not isinstance(value, list):
        raise BadJob(f"payload is {type(value).__name__}, not an array of byte numbers")
    try:
        return bytes(value)
    except TypeError, ValueError:
        raise BadJob("payload is not an array of byte numbers") from None


def _error(value: object) -> str | None:
    if value is None or isinstance(value, str):
        return None if value is None else cut(value)
    raise BadJob(f"last_error is {type(value).__name__}, neither a string nor null")


def _additions(value: object) -> Additions:
    """Parse the `tq` key, ignoring invalid fields: another program or release may have written it."""
    if not isinstance(value, dict):
        return NO_ADDITIONS
    try:
        queue = _string(value, "queue")
    except BadJob:
        queue = ""

    def bounded(key: str, high: int, default: int) -> int:
        found = value.get(key)
        return found if type(found) is int and 0 <= found <= high else default

    return Additions(
        queue,
        bounded("priority", 255, NO_ADDITIONS.priority),
        bounded("timeout_ms", SECONDS_MAX, 0),
        bounded("due_ms", SECONDS_MAX, 0),
    )
