"""The options that a worker declares for a task type, which apply where a request has none."""

from typing import Annotated, NamedTuple, TypeAlias

from tq.model.bounds import Bounds, Columns
from tq.model.limits import DECLARED_DEFAULTS_MAX, TEXT_CHARS_MAX
from tq.model.parameters import UNKNOWN, Parameters
from tq.model.retry import DelayMs, RetryPolicy
from tq.model.retry_defaults import default_max_retries
from tq.model.task import (
    DEFAULT_PRIORITY,
    DEFAULT_QUEUE,
    DEFAULT_TIMEOUT_MS,
    LIMITS_MAX,
    OMITS_MAX_RETRIES,
    OMITS_OTHERS,
    OMITS_TIMEOUT,
    RETRIES_MAX,
    FlowSpec,
    Name,
    PriorityValue,
    TimeoutMs,
)

_Text: TypeAlias = Annotated[str, Bounds(0, TEXT_CHARS_MAX, multiline=True)]
_Default: TypeAlias = Annotated[tuple[str, _Text], Columns("field", "text")]


class DeclaredOptions(NamedTuple):
    """The options in a task's definition. A template is a format string such as `{tenant}` or `{order.id}`.

    max_retries: -1 if the definition has none.
    expires_ms: counts from the submit; 0 for never.
    unique: the template of the whole unique key.
    flow: its keys are templates.
    costs: the template of each rate's cost, or an empty string for a constant cost.
    parameters: they say which argument of a payload a template names.
    defaults: the text of each field of a template, for calls that leave out its parameter.
    """

    task_type: Name
    queue: Name = DEFAULT_QUEUE
    priority: PriorityValue = DEFAULT_PRIORITY
    timeout_ms: TimeoutMs = DEFAULT_TIMEOUT_MS
    max_retries: Annotated[int, Bounds(-1, RETRIES_MAX)] = -1
    retry: RetryPolicy | None = None
    expires_ms: DelayMs = 0
    result_ttl_ms: DelayMs = 0
    unique: _Text = ""
    unique_ttl_ms: DelayMs = 0
    flow: FlowSpec | None = None
    costs: Annotated[tuple[_Text, ...], Bounds(0, LIMITS_MAX)] = ()
    parameters: Parameters = UNKNOWN
    defaults: Annotated[tuple[_Default, ...], Bounds(0, DECLARED_DEFAULTS_MAX)] = ()

    def for_attempts(
        self, omitted: int, timeout_ms: int, max_retries: int, retry: RetryPolicy | None
    ) -> tuple[int, int, RetryPolicy | None]:
        """Return a task's timeout, `max_retries` and retry policy, using the declared ones where
        `omitted`.
        """
        if omitted & OMITS_TIMEOUT:
            timeout_ms = self.timeout_ms
        if omitted & OMITS_OTHERS:
            retry = retry or self.retry
        if omitted & OMITS_MAX_RETRIES:
            max_retries = default_max_retries(retry) if self.max_retries < 0 else self.max_retries
        return timeout_ms, max_retries, retry
