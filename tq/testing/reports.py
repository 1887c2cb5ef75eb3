"""The texts of `tq_app`'s failed assertions."""

from collections.abc import Callable, Iterator, Sequence

from tq.testing.finished_tasks import Sent

LINES_MAX = 20
"""Tasks that are shown in each list."""
VALUE_CHARS_MAX = 500


def describe_tasks(task_type: str, tasks: Sequence[Sent], reason_of: Callable[[Sent], str]) -> str:
    """List the tasks of one type, and then the others, since one of those may have yet to send it."""
    if not tasks:
        return "no task of any type was sent"
    own = [each for each in tasks if each.task_type == task_type]
    others = [each for each in tasks if each.task_type != task_type]
    lines = ["there are:" if own else "there is no task of this type", *_lines(own, reason_of)]
    if held := [each for each in others if each.status != "completed"]:
        lines += ["other tasks that have not completed:", *_lines(held, reason_of)]
    elif not own:
        lines += ["all other tasks have completed:", *_lines(others, reason_of)]
    return "\n".join(lines)


def describe_call(sent: Sent) -> str:
    given = [
        *map(describe_value, sent.args),
        *(f"{name}={describe_value(value)}" for name, value in sent.kwargs.items()),
    ]
    return f"{sent.task_type}({', '.join(given)})"


def describe_value(value: object) -> str:
    text = repr(value)
    return text if len(text) <= VALUE_CHARS_MAX else f"{text[:VALUE_CHARS_MAX]}..."


def _lines(tasks: Sequence[Sent], reason_of: Callable[[Sent], str]) -> Iterator[str]:
    for sent in tasks[:LINES_MAX]:
        error = sent.error.partition("\n")[0]
        reason = "" if sent.status == "completed" else reason_of(sent).removeprefix(f"{sent.status}: ")
        details = "; ".join(filter(None, ("" if error in reason else error, reason)))
        yield f"  {describe_call(sent)} {sent.status}{details and f': {details}'}"
    if len(tasks) > LINES_MAX:
        yield f"  and {len(tasks) - LINES_MAX:,} more"
