"""Finds where an asynchronous exception would do harm, and where to raise it instead.

A running thread receives it at its next check, which is a call or a backward jump. Two checks are harmful:

- The compiler leaves a conditional backward jump out of the exception table, so an exception there skips the
  function's `finally` and `with` blocks. The safe place is the start of the next iteration.
- After a call that takes a lock, the block that releases it has not begun. The safe place is before the call.

At any other check the exception stays where it is. Programs rely on that place, for example to finish a
`finally` block of one call.
"""

import dis
from bisect import bisect_right
from collections.abc import Container, Iterator
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any, NamedTuple

CODE_OBJECTS_MAX = 32
CODE_BYTES_MAX = 32_768
"""The longest bytecode that is searched for a safe place to stop. A longer one would stall the main loop."""

_CHECKS = frozenset({"CALL", "CALL_KW", "CALL_FUNCTION_EX", "JUMP_BACKWARD"})
_EXITS = frozenset({"RETURN_VALUE", "RETURN_CONST", "YIELD_VALUE", "RAISE_VARARGS", "RERAISE"})
_BEYOND_HANDLER = ("tq.worker.", "asyncio.")
"""The packages in which Stopped is never raised at a chosen instruction.

Their frames may outlive the attempt, so it could hit another task.
"""
_BRANCH_PARTS = ("POP_JUMP_IF", "NOT_TAKEN", "EXTENDED_ARG")


class SafeOffsets(NamedTuple):
    frame: FrameType
    offsets: frozenset[int]


def find_safe_offsets(frame: FrameType, position: int) -> SafeOffsets | None:
    """Return where a thread at this position should raise Stopped, or None if its next check is harmless."""
    while len(frame.f_code.co_code) <= CODE_BYTES_MAX:
        if str(frame.f_globals.get("__name__")).startswith(_BEYOND_HANDLER):
            break
        function = _disassemble(frame.f_code)
        if frame.f_back is None or not function.exits_without_check(position):
            offsets = frozenset(function.safe_offsets(position))
            return SafeOffsets(frame, offsets) if offsets else None
        frame = frame.f_back
        position = frame.f_lasti
    return None


class _Function:
    """The instructions and the exception table of one function. Private methods take list indexes."""

    def __init__(self, code: CodeType) -> None:
        bytecode: Any = dis.Bytecode(code)
        self._instructions = list(bytecode)
        self._offsets: list[int] = [each.offset for each in self._instructions]
        self._handlers: list[int | None] = [None] * len(self._offsets)
        for entry in bytecode.exception_entries:
            for index in range(self._index_of(entry.start), self._index_of(entry.end - 1) + 1):
                self._handlers[index] = entry.target
        self._names = [
            f".{each.argval}" if each.opname == "LOAD_ATTR" else each.opname for each in self._instructions
        ]
        """The name of each instruction, or the attribute that it loads, such as `.release`."""
        self._acquiring_lines = {each.line_number for each in self._instructions if each.argval == "acquire"}
        self._may_swallow_stopped = any(map(self._swallows_everything, range(len(self._offsets) - 1)))

    def exits_without_check(self, position: int) -> bool:
        return not self._first_reached(self._index_of(position), _CHECKS)

    def safe_offsets(self, position: int) -> Iterator[int]:
        """Yield a safe offset for each harmful place at which the thread may next receive an exception."""
        current = self._index_of(position)
        checks = self._first_reached(current, _CHECKS)
        if self._is_loop_jump(current):
            checks.append(current)  # calls such as `len` make no check, so this one may be the next again
        for check in checks:
            safe = self._instead_of_jump(check) if self._is_loop_jump(check) else self._instead_of_call(check)
            # A call may have given up the GIL itself. Stopped then arrives at once, and reaches its handler.
            if safe is not None and self._handlers[current] in (None, self._handlers[safe]):
                yield self._offsets[safe]

    def _swallows_everything(self, index: int) -> bool:
        """Whether this instruction leads to a clause that catches everything, and need not raise again."""
        instruction, following = self._instructions[index : index + 2]
        if instruction.argval == "BaseException":
            is_clause = following.opname == "CHECK_EXC_MATCH"  # otherwise it may be passed to `suppress`
            return not is_clause or bool(self._first_reached(index, {"POP_EXCEPT"}))
        if instruction.opname not in ("PUSH_EXC_INFO", "CHECK_EXC_MATCH"):
            return False
        # The next clause follows, or a failed match jumps to it. A bare one begins by dropping the exception.
        clause = self._index_of(following.jump_target or following.offset)
        is_bare: bool = self._instructions[clause].opname == "POP_TOP"
        return is_bare and bool(self._first_reached(clause, {"POP_EXCEPT"}))

    def _first_reached(self, start: int, names: Container[str]) -> list[int]:
        """Return the first of these instructions on each path that raises no exception."""
        reached: set[int] = set()
        waiting = self._successors(start)
        while waiting:
            if (index := waiting.pop()) not in reached and self._names[index] not in names:
                waiting += self._successors(index)
            reached.add(index)
        return [index for index in reached if self._names[index] in names]

    def _successors(self, index: int) -> list[int]:
        instruction = self._instructions[index]
        targets = [] if instruction.jump_target is None else [self._index_of(instruction.jump_target)]
        goes_on = instruction.opname not in _EXITS and not instruction.opname.startswith("JUMP")
        return [*targets, index + 1] if goes_on and index + 1 < len(self._offsets) else targets

    def _instead_of_call(self, call: int) -> int | None:
        if self._instructions[call - 1].opname == "LOAD_SPECIAL":  # `__enter__`
            return call
        if self._instructions[call].line_number not in self._acquiring_lines:
            return None
        # The release must belong to the code that follows. An enclosing `finally` expects a held lock.
        handler = self._handlers[self._skip(call + 1, ("POP_TOP", "NOP"))]
        if handler is not None and handler not in self._handlers[: call + 1]:
            return call if self._always_releases(self._index_of(handler)) else None
        return call if self._handlers[call] is None and self._always_releases(call) else None

    def _always_releases(self, start: int) -> bool:
        ends = self._first_reached(start, {".release", "POP_EXCEPT", "JUMP_BACKWARD", *_EXITS})
        return all(self._names[index] == ".release" for index in ends)

    def _instead_of_jump(self, jump: int) -> int | None:
        if self._may_swallow_stopped:
            return None  # skipping its handlers is what ends such a function
        condition = jump - 1
        while self._instructions[condition].opname.startswith(_BRANCH_PARTS):
            condition -= 1
        is_conditional = any("JUMP" in each.opname for each in self._instructions[condition + 1 : jump])
        if not is_conditional or self._handlers[jump] is not None or self._handlers[condition] is None:
            return None
        head = self._skip(self._index_of(self._instructions[jump].jump_target), ("NOP",))
        if self._instructions[head].opname == "FOR_ITER" or self._handlers[head] == self._handlers[condition]:
            return head
        # The loop begins with `try`, whose `finally` block would run once too often.
        line, head_line = (self._instructions[each].line_number or 0 for each in (condition, head))
        return condition if line < head_line else None  # only the condition of a `while` ends an iteration

    def _is_loop_jump(self, index: int) -> bool:
        return bool(self._instructions[index].opname == "JUMP_BACKWARD")

    def _skip(self, index: int, opnames: tuple[str, ...]) -> int:
        while self._instructions[index].opname in opnames:
            index += 1
        return index

    def _index_of(self, offset: int) -> int:
        return bisect_right(self._offsets, offset) - 1


_disassemble = lru_cache(CODE_OBJECTS_MAX)(_Function)
