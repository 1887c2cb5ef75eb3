"""The table of task options, read from the markers on `TaskSpec`, and the rules between options.

The APIs convert, check and report options from these tables. See "Adding a task option" in CONTRIBUTING.md.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, get_type_hints

from tq.errors import BadRequest
from tq.model.bounds import Bounds, Option, OptionKind, Since, marker_of
from tq.model.task import TaskSpec, TaskView


class TaskOption(NamedTuple):
    """One optional field of `TaskSpec`. For `name`, `kind` and `shortest_ms`, see `tq.model.bounds.Option`.

    label: its name in errors that are the same in every API.
    field, position: its place in `TaskSpec`.
    high: the upper bound of its value or length, if it declares one.
    cluster_version: the first whose log may contain it.
    """

    name: str
    label: str
    kind: OptionKind
    field: str
    position: int
    default: Any
    shortest_ms: int
    high: int
    cluster_version: int

    @property
    def seconds_name(self) -> str:
        """The option's name in an API that states the unit of a duration."""
        return f"{self.name}_seconds" if self.kind is OptionKind.DURATION else self.name


def _marked_options() -> Iterator[TaskOption]:
    for position, (field, hint) in enumerate(get_type_hints(TaskSpec, include_extras=True).items()):
        if (option := marker_of(hint, Option)) is not None:
            yield TaskOption(
                name=option.name,
                label=option.label or option.name,
                kind=option.kind,
                field=field,
                position=position,
                default=TaskSpec._field_defaults[field],
                shortest_ms=option.shortest_ms,
                high=(marker_of(hint, Bounds) or Bounds()).high or 0,
                cluster_version=(marker_of(hint, Since) or Since(1)).cluster_version,
            )


OPTIONS = {option.name: option for option in _marked_options()}
"""Every field of `TaskSpec` between the payload and `omitted`, in field order."""
VIEW_OPTIONS = tuple(option for option in OPTIONS.values() if option.field in TaskView._fields)
"""The options that a `TaskView` has under the same field name."""
REPORTED_OPTIONS = tuple(option for option in VIEW_OPTIONS if option.kind is not OptionKind.FLOW)
"""The options that every API reports. Flow control is only in the TCP protocol and in JSON."""


class Rule(NamedTuple):
    """A rule between two task options.

    If `option` is set, `other` must be set too (`needs_other`) or must not be.
    """

    option: TaskOption
    other: TaskOption
    needs_other: bool

    def allows(self, spec: Sequence[object]) -> bool:
        """Whether `option` may be set in a TaskSpec with these fields."""
        return bool(spec[self.other.position]) == self.needs_other

    def problem(self, other_name: str) -> str:
        """Say what is wrong with `option`, given the API's name for `other`."""
        if self.needs_other:
            return f"is given without a {other_name}"
        return f"and {other_name} are both given; use only one"


RULES = (
    Rule(OPTIONS["schedule_at"], OPTIONS["delay"], needs_other=False),
    Rule(OPTIONS["unique_ttl"], OPTIONS["unique_key"], needs_other=True),
)


def early_expiry_error(task: TaskSpec, now_ms: int) -> BadRequest | None:
    """Return an error if a task that is sent now would expire before it is due."""
    wait_ms = task.schedule_at_ms - now_ms if task.schedule_at_ms else task.delay_ms
    if (flow := task.flow) is not None:
        wait_ms = max(wait_ms, min(flow.debounce_ms, flow.debounce_max_wait_ms or flow.debounce_ms))
    if wait_ms <= 0 or now_ms + wait_ms < task.expires_at_ms:
        return None
    return BadRequest(
        f"{task.task_type} expires before it is due, so it would never run: expires counts from the send;"
        " add the delay to it"
    )


def other_type_error(task_type: str, holder_type: str, holder: str) -> BadRequest:
    """Refuse a send whose unique key a task of another type holds. `holder` says which task that is."""
    return BadRequest(
        f"{task_type} was not sent: the {holder_type} task {holder} holds its unique_key;"
        " all task types share these keys, so include the type in the key"
    )
