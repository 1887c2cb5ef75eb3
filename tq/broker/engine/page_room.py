"""How much results and past attempts may make of a page of tasks: a thousand of 10 MB would stop the broker for seconds.

What has no room is left out of the page, not the task: pages stay as long as they were asked to be, and the task itself
tells all.
"""

from __future__ import annotations

from tq.protocol.limits import TEXT_CHARS_MAX
from tq.task import TaskView

SHOWN_BYTES_MAX = 2 * 1024 * 1024
"""Of results and errors in one page. gRPC's clients take 4 MiB in one message, and the rest of a thousand tasks is less than
half of that."""
READ_BYTES_MAX = 32 * 1024 * 1024
"""What may be read for it: what turns out too long to be shown was read to know its length."""


class PageBudget:
    """The room of one page."""

    def __init__(self) -> None:
        self._shown_left = SHOWN_BYTES_MAX
        self._read_left = READ_BYTES_MAX

    @property
    def may_read(self) -> bool:
        """Whether another result may be read; without it its length is not known either."""
        return self._read_left > 0

    def fit(self, view: TaskView) -> TaskView:
        """The next task of the page, without what has no room: its result, its attempts, and the end of a long error."""
        size = variable_size(view)
        self._read_left -= size
        if size <= self._shown_left:
            self._shown_left -= size
            return view
        return view._replace(result=None, attempts=(), error=view.error[:TEXT_CHARS_MAX])


def variable_size(view: TaskView) -> int:
    """Of what may be long in it, about."""
    return len(view.result or b"") + sum(len(attempt.error) for attempt in view.attempts)
