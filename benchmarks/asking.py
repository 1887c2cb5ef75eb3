"""The time from `ask` to its answer, with one broker and one worker. One caller asks without a pause.

A task that continues as new every 50 messages must answer its 10,000th about as quickly as its 100th. Each of
those figures is the median of a whole round, and the two alternate: a second task, which has answered only 50
messages, gets every other message of the measured rounds. Exits with 1 if the ratio exceeds 1.2.

The second table is for a task that never continues. Each ask comes once the task has left its slot, so the
task replays all its steps for it.
"""

import argparse
import sys
import time
from contextlib import closing

from benchmarks.harness import lab, median
from lab.processes import stop_on_signals
from tq import App, Handle, current
from tq.messages import Signal
from tq.model import ids
from tq.model.limits import STEPS_MAX

ROUND_MESSAGES = 50
ROUNDS = 5
RATIO_MAX = 1.2
SAVED_STEPS = (10, 100, 1_000, 3_000)
SAMPLES = 21

app = App()


@app.task(name="counter")
async def counter(round_messages: int, count: int = 0) -> None:
    ctx = current()
    for _ in range(round_messages):
        if message := await ctx.areceive("next", {"add": int}):
            count += message.value
            await message.areply(count)
    await ctx.acontinue_as_new(round_messages, count)


def ask_ms(task: Handle[None]) -> float:
    started_s = time.perf_counter()
    task.ask("add", 1, "10m")
    return (time.perf_counter() - started_s) * 1000


def waking_ask_ms(task: Handle[None]) -> float:
    while task.status() != "blocked":
        pass  # each call is a round trip
    return ask_ms(task)


def start(caller: App, round_messages: int, messages: int) -> Handle[None]:
    """Return a task that has answered this many messages. All but the last are sent without waiting."""
    task = caller.handle(caller.client.submit_task("counter", f"[{round_messages}]".encode()))
    for number in range(1, messages):
        caller.client.call(asked(task, number))
    assert task.ask("add", 1, "10m") == messages
    return task


def asked(task: Handle[None], number: int) -> Signal:
    return Signal(ids.from_text(task.id), "add", number.to_bytes(ids.ID_BYTES), b"\x01", is_asked=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=10_000, help="default: %(default)s")
    messages = parser.parse_args().messages
    with lab() as running, closing(App(running.address)) as caller:
        running.start_worker(concurrency=4, app="benchmarks.asking:app")
        old, rounds = start(caller, ROUND_MESSAGES, messages - ROUND_MESSAGES), []
        for _ in range(ROUNDS):
            young = start(caller, ROUND_MESSAGES, ROUND_MESSAGES)
            early, late = zip(*[(ask_ms(young), ask_ms(old)) for _ in range(ROUND_MESSAGES)], strict=True)
            rounds.append((median(early), median(late), median(late) / median(early)))
        early_ms, late_ms, ratio = map(median, zip(*rounds, strict=True))
        print(f"| Around message 100, ms | Around message {messages:,}, ms | Ratio |\n|--:|--:|--:|")
        print(f"| {early_ms:.1f} | {late_ms:.1f} | {ratio:.2f} |\n\n| Saved steps | ms |\n|--:|--:|")
        for steps in SAVED_STEPS:
            task = start(caller, STEPS_MAX, max(1, steps // 2 - SAMPLES // 2))
            samples_ms = [waking_ask_ms(task) for _ in range(min(SAMPLES, steps))]
            print(f"| {steps:,} | {median(samples_ms):.1f} |", flush=True)
    return ratio > RATIO_MAX


if __name__ == "__main__":
    with stop_on_signals():
        sys.exit(main())
