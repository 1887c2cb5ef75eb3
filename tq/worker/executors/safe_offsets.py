"""Chooses the instruction for a stop point, so that an exception there runs the right cleanup code.

An instruction is safe if it has the same exception handler as the place where the thread was found. Entering
a `try` block would run a `finally` block too many, and leaving one would skip it.
"""

from __future__ import annotations

import dis
from bisect import bisect_right
from functools import lru_cache
from itertools import dropwhile
from types import CodeType, FrameType
from typing import Any

CODE_OBJECTS_MAX = 32

_BRANCH_PARTS = ("POP_JUMP_IF", "NOT_TAKEN", "EXTENDED_ARG")


def next_safe_offset(frame: FrameType, position: int) -> int | None:
    """Return the offset of a safe instruction that soon follows this position, if there is one."""
    caller = frame.f_back
    is_entering = dis.opname[frame.f_code.co_code[position]] == "RESUME"
    if is_entering and caller is not None and _disassemble(caller.f_code).must_not_raise(caller.f_lasti):
        return None
    return _disassemble(frame.f_code).next_safe_offset(position)


class _Disassembly:
    """The instructions and the exception table of one function, on Python 3.13 or later."""

    def __init__(self, code: CodeType) -> None:
        bytecode: Any = dis.Bytecode(code)
        self._instructions = list(bytecode)
        self._offsets: list[int] = [each.offset for each in self._instructions]
        self._handlers = {
            offset: entry.target
            for entry in bytecode.exception_entries
            for offset in range(entry.start, entry.end)
        }
        # Handlers come last, and each `finally` block has a copy among them.
        in_handlers = dropwhile(lambda each: each.opname != "PUSH_EXC_INFO", self._instructions)
        self._cleanup = {(each.opname, each.positions) for each in in_handlers}

    def must_not_raise(self, position: int) -> bool:
        """Whether Stopped would cut a `finally` or `except` block short, or a bare `except` swallow it."""
        instruction = self._instructions[self._index_of(position)]
        is_cleanup = (instruction.opname, instruction.positions) in self._cleanup
        return is_cleanup or self._is_under_bare_except(position)

    def next_safe_offset(self, position: int) -> int | None:
        index = self._index_of(position)
        if self._instructions[index].opname == "JUMP_BACKWARD":
            return self._in_next_iteration(index)
        if self.must_not_raise(position):
            return None
        offset = self._with_handler_of(index, start=index + 1)
        if offset is None and any("JUMP_IF" in each.opname for each in self._instructions[index : index + 2]):
            return position  # the exception table omits the test that ends a loop, so this call comes again
        return offset

    def _is_under_bare_except(self, position: int) -> bool:
        if position not in self._handlers:
            return False
        start = self._index_of(self._handlers[position])
        return [each.opname for each in self._instructions[start : start + 2]] == ["PUSH_EXC_INFO", "POP_TOP"]

    def _in_next_iteration(self, jump: int) -> int | None:
        head = self._index_of(self._instructions[jump].argval)
        if self._instructions[head].opname == "FOR_ITER":
            return self._offsets[head]
        end = self._end_of_loop(jump)
        if (offset := self._with_handler_of(end, start=head)) is not None:
            return offset
        # The loop begins with `try`, so the next iteration must finish. A condition may be in its `finally`.
        is_while = (self._instructions[end].line_number or 0) < (self._instructions[head].line_number or 0)
        return self._offsets[end] if end == jump or is_while else None

    def _end_of_loop(self, jump: int) -> int:
        """Return the jump, or its condition if the exception table may have omitted the jump."""
        if self._offsets[jump] in self._handlers:
            return jump
        index = jump - 1
        while self._instructions[index].opname.startswith(_BRANCH_PARTS):
            index -= 1
        is_conditional = any("JUMP" in each.opname for each in self._instructions[index + 1 : jump])
        return index if is_conditional else jump

    def _with_handler_of(self, index: int, start: int) -> int | None:
        """Return the offset of the instruction at `start`, or after its NOPs, if it has that handler."""
        for each in range(start, len(self._offsets)):
            if self._handlers.get(self._offsets[each]) == self._handlers.get(self._offsets[index]):
                return self._offsets[each]
            if self._instructions[each].opname != "NOP":
                break
        return None

    def _index_of(self, offset: int) -> int:
        return bisect_right(self._offsets, offset) - 1


_disassemble = lru_cache(CODE_OBJECTS_MAX)(_Disassembly)
