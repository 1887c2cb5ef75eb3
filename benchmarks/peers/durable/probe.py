"""Measure one engine, and log each figure as a JSON line. `trial` runs this module in a new process."""

import json
import sys
from importlib import import_module

import uvloop

from benchmarks.peers.durable.measures import measure


async def main(engine: str) -> None:
    peer = import_module(f"benchmarks.peers.durable.{engine}_peer")
    async with peer.connect() as caller:
        async for name, figure in measure(caller):
            print(json.dumps({"measure": name, "figure": figure}), flush=True)


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1]))
