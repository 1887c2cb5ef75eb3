"""The object that `f.s(...)` returns."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, TypeVar

if TYPE_CHECKING:
    from tq.app.task_function import Prepared
    from tq.client.durations import Duration, Timestamp

R = TypeVar("R")


@dataclass(frozen=True)
class Signature(Generic[R]):
    """A validated call that has not been sent, for `app.schedules.set`.

    `expires` is apart from `call`, because it counts from each due time.
    """

    call: Prepared[R]
    expires: Duration | Timestamp | None
