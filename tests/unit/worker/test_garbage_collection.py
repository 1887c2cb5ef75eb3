"""An async handler that was abandoned ends when the garbage collector comes by, in the midst of anything."""

from __future__ import annotations

import ast
import asyncio
import gc

from tq.worker.attempt import ERROR, AttemptResult, result_from_exception


def test_ending_of_a_collected_handler_does_not_break_the_parser_that_it_interrupts() -> None:
    endings: list[AttemptResult] = []

    async def attempt(_cycle: list[object]) -> None:
        try:
            await asyncio.sleep(0)
        except BaseException as error:  # noqa: BLE001  as `invoke` does
            endings.append(result_from_exception(error))

    gc.collect()
    cycle: list[object] = []
    abandoned = attempt(cycle)
    cycle.append(abandoned)
    abandoned.send(None)
    del abandoned, cycle

    ast.parse("a = b\n" * gc.get_threshold()[0])

    gc.collect()
    assert [ending.cause for ending in endings] == [ERROR]
