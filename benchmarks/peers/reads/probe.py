"""Time one engine's reads, and log each median as a JSON line. A trial runs this module in a new process."""

import asyncio
import json
import sys
import time
from importlib import import_module
from statistics import median

import uvloop

from benchmarks.peers.durable.measures import WrongResult
from benchmarks.peers.reads.workload import FEW_STEPS, MANY_STEPS, STAGE, Read

WARM_UP_READS = 100
TIMED_READS = 500
POLL_S = 0.05


async def _time_ms(read: Read) -> float:
    began_s = time.perf_counter()
    if (value := await read()) != STAGE:
        raise WrongResult(f"a read returned {value!r}")
    return (time.perf_counter() - began_s) * 1000


async def main(engine: str) -> None:
    async with import_module(f"benchmarks.peers.reads.{engine}_peer").connect() as start:
        sizes = (FEW_STEPS, MANY_STEPS) if engine == "tq" else (FEW_STEPS,)
        reads = [await start(steps) for steps in sizes]
        for read in reads:
            while await read() is None:  # noqa: ASYNC110  the function runs in another process
                await asyncio.sleep(POLL_S)
        # The functions are read in turn, so that drift favours neither.
        turns = [[await _time_ms(read) for read in reads] for _ in range(WARM_UP_READS + TIMED_READS)]
    for steps, times_ms in zip(sizes, zip(*turns[WARM_UP_READS:], strict=True), strict=True):
        print(json.dumps({"measure": f"{steps:,} saved steps", "figure": median(times_ms)}), flush=True)


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1]))
