"""Messages that read a result in pages; see `tq.workflows.results`."""

from typing import Annotated, NamedTuple, TypeAlias

from tq.model import limits
from tq.model.bounds import Bounds, Uuid

CURSOR_CHARS_MAX = len(f"{limits.GROUP_MEMBERS_MAX}.") * limits.WORKFLOW_DEPTH_MAX
_Cursor: TypeAlias = Annotated[str, Bounds(0, CURSOR_CHARS_MAX)]
_PageData: TypeAlias = Annotated[bytes, Bounds(0, limits.FRAME_BYTES_MAX)]


class ReadResults(NamedTuple):
    """Get a page of a completed task's result. That of a large group is made of its members' results.

    cursor: the previous page's `next_cursor`.
    is_input: get the result that this task receives, as a msgpack value. It is empty if there is none.
    """

    task_id: Uuid
    cursor: _Cursor = ""
    is_input: bool = False


class LoadResults(NamedTuple):
    """Like `ReadResults`, for a worker that has got a reference under the lease (`leased_id`, `token`)."""

    leased_id: Uuid
    token: int
    task_id: Uuid
    cursor: _Cursor = ""
    is_input: bool = False


class ResultPage(NamedTuple):
    """The result is the `data` of all its pages, joined. `next_cursor` is empty on the last."""

    data: _PageData
    next_cursor: str = ""
