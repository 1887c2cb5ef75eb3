"""Requests and responses in a form common to all APIs."""

from collections.abc import Mapping
from typing import NamedTuple

from tq.errors import BY_CODE

Facts = Mapping[str, object]


class ApiResponse(NamedTuple):
    """`code` and `outcome` are empty on success. `has_advice`: the error says when to retry."""

    code: str = ""
    outcome: str = ""
    has_advice: bool = False
    facts: Facts = {}  # noqa: RUF012  never written to


class Fields(NamedTuple):
    """A task to submit, with REST's field names. Invalid ids are sent as they are."""

    task_id: str
    task_type: str = "t"
    queue: str = "default"
    payload: bytes = b""
    priority: int = 150
    timeout_seconds: float = 300
    max_retries: int = 3
    delay_seconds: float = 0
    dependencies: tuple[str, ...] = ()
    unique_key: str = ""
    unique_ttl: float = 0
    metadata: tuple[tuple[str, str], ...] = ()


def refused(code: str, *, has_advice: bool = False) -> ApiResponse:
    """The answer that an error of this code stands for."""
    return ApiResponse(code, str(BY_CODE[code].outcome), has_advice)
