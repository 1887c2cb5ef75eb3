"""Validation of submit arguments and their conversion to a TaskSpec."""

import logging
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Protocol, TypedDict, Unpack
from uuid import UUID

from tq.client.flow import Breaker, ConcurrencyLike, DebounceLike, RateLike, flow_spec
from tq.errors import BadRequest, PayloadTooLarge
from tq.model import ids
from tq.model.limits import METADATA_ITEMS_MAX
from tq.model.options import OPTIONS, RULES
from tq.model.parsing import Duration, Timestamp, duration_ms, parse_priority, to_epoch_ms
from tq.model.retry import CUSTOM, CUSTOM_DELAYS_MAX, DELAY_MS_MAX, RetryPolicy
from tq.model.retry_defaults import UNUSED_DELAYS, default_max_retries, has_unused_delays, with_written_delays
from tq.model.task import (
    DEFAULT_PRIORITY,
    DEFAULT_QUEUE,
    DEFAULT_TIMEOUT_MS,
    DEPENDENCIES_MAX,
    METADATA_BYTES_MAX,
    NAME_CHARS_MAX,
    OMITS_MAX_RETRIES,
    OMITS_OTHERS,
    OMITS_PRIORITY,
    OMITS_QUEUE,
    OMITS_TIMEOUT,
    PAYLOAD_BYTES_MAX,
    RETRIES_MAX,
    UNIQUE_KEY_CHARS_MAX,
    TaskSpec,
)


class HasPolicy(Protocol):
    """An object that provides a retry policy, such as `tq.Retry`."""

    def policy(self) -> RetryPolicy: ...


type PriorityLike = int | str
"""A task's priority: 0-255 (so a `Priority` too), or "high", "normal" or "low"."""
type RetryLike = RetryPolicy | HasPolicy | Sequence[Duration]
"""A way to give retry delays: a policy, an object that provides one, or a list of delays."""

WARNINGS_REMEMBERED_MAX = 1_024

_RANGES_MS = {name: (option.shortest_ms, option.high) for name, option in OPTIONS.items()}
_RANGES_MS["retry"] = 0, DELAY_MS_MAX  # of each delay in a list
_RULES = tuple((rule.option.position, rule) for rule in RULES)
_new_tuple = tuple.__new__
NO_TIMEOUT = 'timeout is None, but every attempt has one; leave it out for the default, or pass up to "30d"'


class PolicyOptions(TypedDict, total=False):
    """The options that a task's definition and a send both take, in every Python API with the same types."""

    timeout: Duration
    retry: RetryLike | None
    unique_ttl: Duration | None
    result_ttl: Duration | None
    concurrency: ConcurrencyLike | None
    rate: RateLike | None
    fair_by: str
    debounce: DebounceLike | None
    breaker: Breaker | None


class CallOptions(TypedDict, total=False):
    """The options that only a send takes, in every Python API with the same types."""

    task_id: str | UUID | None
    schedule_at: Timestamp | None
    delay: Duration | None
    unique_key: str


class SendOptions(PolicyOptions, CallOptions, total=False):
    """The keyword arguments of `Task` and `Client.submit_task`, which describes them."""

    queue: str | None
    max_retries: int | None
    dependencies: Sequence[str | UUID]
    expires_at: Timestamp | None
    metadata: Mapping[str, str]


_KEYWORDS = SendOptions.__optional_keys__


class Task:
    """An immutable, validated task to submit. Without a `task_id`, each submit creates a new task."""

    __slots__ = ("_spec",)

    def __init__(
        self,
        task_type: str,
        payload: bytes = b"",
        priority: PriorityLike | None = None,
        **options: Unpack[SendOptions],
    ) -> None:
        """Validate a task, whose arguments are those of `Client.submit_task`.

        Raises BadRequest or PayloadTooLarge.
        """
        self._spec = task_spec(task_type, payload, priority, options)

    @classmethod
    def from_spec(cls, spec: TaskSpec) -> Task:
        """Wrap a TaskSpec that is already valid."""
        task = cls.__new__(cls)
        task._spec = spec
        return task

    @property
    def task_id(self) -> str | None:
        """The explicit id, or None if each submit generates one."""
        return ids.to_text(self._spec.task_id) if self._spec.task_id else None

    @property
    def task_type(self) -> str:
        return self._spec.task_type

    @property
    def payload(self) -> bytes:
        return self._spec.payload

    @property
    def unique_key(self) -> str:
        return self._spec.unique_key

    def spec_with(self, fresh_id: bytes) -> TaskSpec:
        """Return the TaskSpec, using `fresh_id` unless the task has an explicit id."""
        spec = self._spec
        return spec if spec.task_id else TaskSpec._make((fresh_id, *spec[1:]))

    def __eq__(self, other: object) -> bool:
        return self._spec == other._spec if isinstance(other, Task) else NotImplemented

    def __hash__(self) -> int:
        return hash((self._spec.task_id, self._spec.task_type, self._spec.payload))

    def __repr__(self) -> str:
        known = f", task_id={self.task_id!r}" if self._spec.task_id else ""
        return f"Task({self.task_type!r}, <{len(self.payload)} bytes>, {self._spec.priority}{known})"


def task_spec(
    task_type: str, payload: bytes, priority: PriorityLike | None, options: SendOptions, new_id: bytes = b""
) -> TaskSpec:
    """Validate a send, which gets `new_id` unless it has its own. Raises BadRequest or PayloadTooLarge."""
    if not _KEYWORDS.issuperset(options):
        raise TypeError(f"got an unexpected keyword argument {min(options.keys() - _KEYWORDS)!r}")
    if (task_id := options.get("task_id")) is not None:
        new_id = ids.from_text(task_id)
    flow = flow_spec(
        options.get("concurrency"),
        options.get("rate"),
        options.get("fair_by", ""),
        options.get("debounce"),
        options.get("breaker"),
    )
    _check_name(task_type, "task_type")
    omitted = OMITS_OTHERS
    if (queue := options.get("queue")) is None:
        queue = DEFAULT_QUEUE
        omitted |= OMITS_QUEUE
    else:
        _check_name(queue, "queue")
    if type(payload) is not bytes:
        payload = _bytes(payload)
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise PayloadTooLarge(
            f"the payload has {len(payload)} bytes, at most {PAYLOAD_BYTES_MAX} are allowed; "
            "keep large data elsewhere and send a reference"
        )
    if priority is None:
        omitted |= OMITS_PRIORITY
    if (timeout := options.get("timeout")) is None:
        if "timeout" in options:
            raise BadRequest(NO_TIMEOUT)
        omitted |= OMITS_TIMEOUT
    policy = None if (retry := options.get("retry")) is None else _checked_policy(retry, task_type)
    if (max_retries := options.get("max_retries")) is None:
        max_retries = default_max_retries(policy)
        omitted |= OMITS_MAX_RETRIES
    elif type(max_retries) is not int or not 0 <= max_retries <= RETRIES_MAX:
        raise BadRequest(f"max_retries is {max_retries!r}; it must be a number from 0 to {RETRIES_MAX}")
    # In field order: keywords, or TaskSpec's own constructor, would slow every submit.
    fields = (
        new_id,
        task_type,
        payload,
        queue,
        DEFAULT_PRIORITY if priority is None else priority_number(priority),
        0 if (schedule_at := options.get("schedule_at")) is None else to_epoch_ms(schedule_at, "schedule_at"),
        0 if (delay := options.get("delay")) is None else _option_ms(delay, "delay"),
        DEFAULT_TIMEOUT_MS if timeout is None else _option_ms(timeout, "timeout"),
        max_retries,
        policy,
        _dependencies(dependencies) if (dependencies := options.get("dependencies")) else (),
        0 if (expires_at := options.get("expires_at")) is None else to_epoch_ms(expires_at, "expires_at"),
        _unique_key(unique_key) if (unique_key := options.get("unique_key")) else "",
        0 if (unique_ttl := options.get("unique_ttl")) is None else _option_ms(unique_ttl, "unique_ttl"),
        _metadata(metadata) if (metadata := options.get("metadata")) else {},
        0 if (result_ttl := options.get("result_ttl")) is None else _option_ms(result_ttl, "result_ttl"),
        flow,
        omitted,
    )
    spec = _new_tuple(TaskSpec, fields)
    # A delay of 0 is stored like no delay, but it counts as given.
    given = fields if delay is None or spec.delay_ms else spec._replace(delay_ms=1)
    for position, rule in _RULES:
        if given[position] and not rule.allows(given):
            raise BadRequest(f"{rule.option.name} {rule.problem(rule.other.name)}")
    return spec


def without_omissions(spec: TaskSpec) -> TaskSpec:
    """Return a copy in which no option counts as omitted, so that the broker adds no declared one.

    It is for a sender that knows all the options itself.
    """
    return _new_tuple(TaskSpec, (*spec[:-1], 0))


def priority_number(priority: PriorityLike) -> int:
    """Convert a number or case-insensitive name to 0-255. Raises BadRequest."""
    return parse_priority(priority)


def _check_name(name: str, field: str) -> None:
    if not isinstance(name, str) or not 1 <= len(name) <= NAME_CHARS_MAX:
        raise BadRequest(f"{field} is {name!r:.80}; it must be a string of 1 to {NAME_CHARS_MAX} characters")


def _bytes(payload: object) -> bytes:
    if isinstance(payload, (bytes, bytearray, memoryview)):
        return bytes(payload)
    raise BadRequest(f"payload is a {type(payload).__name__}; it must be bytes (encode text first)")


def _option_ms(value: Duration, name: str) -> int:
    """Convert a duration of the option with this name."""
    low_ms, high_ms = _RANGES_MS[name]
    ms = duration_ms(value, name, allow_past=name == "delay")
    if not low_ms <= ms <= high_ms:
        raise BadRequest(f"{name} is {value!r}; it must be from {low_ms} ms to {high_ms // 86_400_000} days")
    return ms


def _checked_policy(retry: RetryLike, task_type: str) -> RetryPolicy:
    policy = with_written_delays(_policy(retry))
    if has_unused_delays(policy):
        _warn_of_unused_delays(task_type)
    return policy


@lru_cache(maxsize=WARNINGS_REMEMBERED_MAX)
def _warn_of_unused_delays(task_type: str) -> None:
    logging.getLogger("tq.client").warning("%s: %s", task_type, UNUSED_DELAYS)


def _policy(retry: RetryLike) -> RetryPolicy:
    if isinstance(retry, RetryPolicy):
        return retry
    if isinstance(retry, (list, tuple)):
        if not 1 <= len(retry) <= CUSTOM_DELAYS_MAX:
            raise BadRequest(f"retry has {len(retry)} delays; it takes 1 to {CUSTOM_DELAYS_MAX}")
        delays = tuple(_option_ms(delay, "retry") for delay in retry)
        return RetryPolicy(CUSTOM, base_ms=delays[0], cap_ms=max(delays), jitter_permille=0, delays_ms=delays)
    make = getattr(retry, "policy", None)
    policy = make() if callable(make) else None
    if not isinstance(policy, RetryPolicy):
        raise BadRequest(f"retry is {retry!r}; it must be a retry policy or a list of delays")
    return policy


def _dependencies(task_ids: Sequence[str | UUID]) -> tuple[bytes, ...]:
    if isinstance(task_ids, str):
        raise BadRequest("dependencies is a string; it must be a list of task ids")
    if len(task_ids) > DEPENDENCIES_MAX:
        raise BadRequest(f"dependencies names {len(task_ids)} tasks, at most {DEPENDENCIES_MAX} are allowed")
    return tuple(ids.from_text(task_id) for task_id in task_ids)


def _unique_key(key: str) -> str:
    if not isinstance(key, str) or len(key) > UNIQUE_KEY_CHARS_MAX:
        raise BadRequest(
            f"unique_key is {key!r:.80}; it must be a string of at most {UNIQUE_KEY_CHARS_MAX} characters"
        )
    return key


def _metadata(metadata: Mapping[str, str]) -> dict[str, str]:
    copy = dict(metadata)
    if not all(isinstance(name, str) and isinstance(value, str) for name, value in copy.items()):
        raise BadRequest("metadata must map strings to strings")
    if len(copy) > METADATA_ITEMS_MAX:
        raise BadRequest(f"metadata has {len(copy):,} entries, at most {METADATA_ITEMS_MAX:,} are allowed")
    size = sum(len(name.encode()) + len(value.encode()) for name, value in copy.items())
    if size > METADATA_BYTES_MAX:
        raise BadRequest(f"metadata has {size} bytes, at most {METADATA_BYTES_MAX} are allowed")
    return copy
