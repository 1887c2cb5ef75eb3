"""Start a broker and a worker, and kill the worker during a tool call. Exits 1 if a finished call repeats."""

import json
import os
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from examples.agent import fakes
from examples.agent.tasks import answer, app
from lab.processes import (
    TCP_ONLY,
    Process,
    broker_address,
    start_broker,
    start_worker,
    stop_on_signals,
    wait_until,
)
from tq import Restarted
from tq.integrations.pydantic_ai import resolve

ROOT = Path(__file__).parents[2]
WAIT_SECONDS_MAX = 120
EXPECTED_CALLS = ["model request 1", "lookup", "lookup", "model request 2", "refund", "model request 3"]


def main() -> int:
    with stop_on_signals(), ExitStack() as started:
        directory = Path(started.enter_context(tempfile.TemporaryDirectory(prefix="tq-agent-")))
        address = broker_address(started.enter_context(start_broker(directory, *TCP_ONLY)))
        os.environ.update(AGENT_DIRECTORY=str(directory), TQ_BROKER_ADDR=address)
        started.callback(app.close)

        def start(name: str) -> Process:
            worker = start_worker(directory, address, "examples.agent.tasks:app", name=name, python_path=ROOT)
            return started.enter_context(worker)

        worker = start("worker-1")
        handle = answer.send("Order 7 arrived broken. Can I have my money back?")
        wait_until(lambda: "lookup" in fakes.read("calls"), WAIT_SECONDS_MAX, what=worker.log_tail)
        worker.kill()
        print("killed the worker during `lookup`; another takes over", flush=True)
        worker = start("worker-2")

        token, call_ids = json.loads(
            wait_until(lambda: fakes.read("inbox"), WAIT_SECONDS_MAX, what=worker.log_tail)[0]
        )
        print("the agent asks whether it may refund; approving", flush=True)
        resolve(app, token, {"approvals": dict.fromkeys(call_ids, True)})

        for chunk in handle.stream(WAIT_SECONDS_MAX):
            print("\n" if isinstance(chunk, Restarted) else chunk, end="", flush=True)
        calls = fakes.read("calls")
        print(f"\ncalls: {', '.join(calls)}")
        return 0 if calls == EXPECTED_CALLS else 1


if __name__ == "__main__":
    sys.exit(main())
