"""Reads a result in pages. That of a large group is joined from its members' results, on the loop.

A cursor is the position of the next member in the group, and in each large group inside it, as in `3.17`.
"""

import re
from collections.abc import Iterator

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows.owners import find_leased
from tq.broker.machine.workflows.results import MemberResults
from tq.broker.machine.workflows.rows import Composite
from tq.errors import BadRequest, InvalidStatus, TaskNotFound, TqError
from tq.messages import LoadResults, ReadResults, ResultPage
from tq.messages.workflows import GROUP
from tq.model.ids import to_text
from tq.model.task import COMPLETED, STATUS_OF_STATE
from tq.workflows.results import reference_in
from tq.workflows.values import array_header, as_value

PAGE_BYTES_MAX = 2 * 1024 * 1024
"""The largest page of results. A larger value gets a page to itself."""
PAGE_VALUES_MAX = 1_000
_CURSOR = re.compile(r"([0-9]+(\.[0-9]+)*)?")


class ResultReader(Component):
    def __init__(self, state: MachineState) -> None:
        self._state = state
        self._archive = state.archive
        self._rows = state.workflows.stored
        self._members = MemberResults(self._rows, state.archive.get, state.archive.member_result)

    def handlers(self) -> HandlerTable:
        return {ReadResults: self._read, LoadResults: self._load}

    def _read(self, peer: Peer, request: ReadResults, on_reply: ReplyCallback) -> None:
        on_reply(self._page(request, is_for_worker=False))

    def _load(self, peer: Peer, request: LoadResults, on_reply: ReplyCallback) -> None:
        task = find_leased(self._state, request.leased_id, request.token)
        read = ReadResults(request.task_id, request.cursor, request.is_input)
        on_reply(task if isinstance(task, TqError) else self._page(read, is_for_worker=True))

    def _page(self, request: ReadResults, *, is_for_worker: bool) -> ResultPage | TqError:
        """Read a page of a result.

        is_for_worker: only allow the results that a running task may have been given a reference to.
        """
        task_id, cursor, is_input = request
        stored = self._input(task_id) if is_input else self._result(task_id)
        if isinstance(stored, TqError):
            return stored
        reference = reference_in(stored)
        if is_for_worker and not (task_id in self._state.live_tasks if is_input else reference):
            return BadRequest(f"a lease permits no read of task {to_text(task_id)}; use ReadResults")
        if not _CURSOR.fullmatch(cursor) or (cursor and reference is None):
            return BadRequest("cursor: is not the next_cursor of a page of this result")
        if reference is None:
            return ResultPage(stored)
        if (group := self._group(reference.task_id)) is None:
            return self._awaited_result(reference.task_id)
        return self._page_of_group(group, [int(each) for each in cursor.split(".") if each])

    def _result(self, task_id: bytes) -> bytes | TqError:
        task = self._state.live_tasks.get(task_id) or self._archive.get(task_id)
        if task is None:
            return _not_found(task_id)
        if task.state != COMPLETED:
            return InvalidStatus(
                f"task {to_text(task_id)} has no result: it is {STATUS_OF_STATE[task.state]}"
            )
        return self._archive.result(task.seq) or b""

    def _awaited_result(self, chain_id: bytes) -> ResultPage | TqError:
        """Read the result of the task that a `ctx.wait_for_result` has waited for; see `awaited_tasks`."""
        chain = self._archive.get(chain_id)
        source_id = None if chain is None else self._state.references.get(chain.seq)
        result = _not_found(chain_id) if source_id is None else self._result(source_id)
        return result if isinstance(result, TqError) else ResultPage(result)

    def _input(self, task_id: bytes) -> bytes | TqError:
        if (task := self._state.live_tasks.get(task_id)) is not None:
            member = None if task.extras is None else task.extras.member
        elif (record := self._archive.get(task_id)) is not None:
            member = record.member
        else:
            return _not_found(task_id)
        if member is None or not (member.input_mode and member.input_seq):
            return b""
        return as_value(self._archive.member_result(member.input_seq), is_raw=member.is_input_raw)

    def _group(self, task_id: bytes) -> Composite | None:
        """Return a completed group, unless it is being deleted, as its members are before it."""
        record = self._archive.get(task_id)
        if (
            record is None
            or record.state != COMPLETED
            or record.member is None
            or record.member.role != GROUP
        ):
            return None
        return self._rows.composite(record.seq)

    def _page_of_group(self, group: Composite, cursor: list[int]) -> ResultPage:
        values: list[bytes] = []
        size = 0
        for place, value in self._values(group, cursor):
            size += len(value)
            if values and (size > PAGE_BYTES_MAX or len(values) == PAGE_VALUES_MAX):
                return ResultPage(b"".join(values), ".".join(map(str, place)))
            values.append(value)
        return ResultPage(b"".join(values))

    def _values(self, group: Composite, cursor: list[int]) -> Iterator[tuple[list[int], bytes]]:
        """Yield the pieces of a group's result from the cursor on, each with the cursor that leads to it."""
        if not cursor:
            yield [], array_header(group.members)
        first, *inner = cursor or [0]
        for position in range(first, group.members):
            value = self._members.value_of(group, self._rows.child(group.seq, position), self._state.version)
            reference = reference_in(value)
            nested = reference and self._group(reference.task_id)
            if nested and nested.root_seq == group.root_seq and nested.depth > group.depth:
                for place, piece in self._values(nested, inner if position == first else []):
                    yield [position, *place], piece
            else:
                yield [position], value


def _not_found(task_id: bytes) -> TaskNotFound:
    return TaskNotFound(f"no task {to_text(task_id)}; it was never submitted, or it has been purged")
