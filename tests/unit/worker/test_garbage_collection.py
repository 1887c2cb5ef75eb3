"""The garbage collector may close an abandoned async handler at any time."""

import ast
import asyncio
import gc

from tq.worker.results import ERROR, AttemptResult, result_from_exception


def test_collecting_a_handler_does_not_corrupt_a_parse_in_progress() -> None:
    results: list[AttemptResult] = []

    async def attempt(_cycle: list[object]) -> None:
        try:
            await asyncio.sleep(0)
        except BaseException as error:  # noqa: BLE001  as `invoke` does
            results.append(result_from_exception(error))

    gc.collect()
    cycle: list[object] = []
    abandoned = attempt(cycle)
    cycle.append(abandoned)
    abandoned.send(None)
    del abandoned, cycle

    ast.parse("a = b\n" * gc.get_threshold()[0])

    gc.collect()
    assert [result.cause for result in results] == [ERROR]
