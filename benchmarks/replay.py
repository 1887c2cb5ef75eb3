"""A worker's CPU time per replayed step of unchanged code.

A task with about 800 saved steps gets a message after it has left its slot, so it replays them all. The
figure is the CPU time of that whole run, including reading the steps, divided by their number.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.harness import lab
from benchmarks.unbatched import WAIT_S, cpu_ns_of
from benchmarks.workflows.connection import connected
from benchmarks.workflows.tasks import increment
from lab.processes import wait_until
from tq import App, Handle, current
from tq.model.task import DEFAULT_QUEUE

SAVED_STEPS = 800
STEPS_PER_MESSAGE = 2
"""The wait for its signal, and one step."""

app = App()


async def converse(steps: int) -> None:
    ctx = current()
    for number in range(steps):
        await ctx.astep("increment", increment, number)
    while True:
        number = await ctx.await_signal("next", type=int)
        await ctx.astep("handle", increment, number)


lenient = app.task(name="lenient", replay="lenient")(converse)
strict = app.task(name="strict", replay="strict")(converse)


class Conversation:
    """A task that runs `steps` steps, handles `messages` messages, and then waits for more."""

    def __init__(self, task: Handle[None], worker_pid: int, *, steps: int, messages: int) -> None:
        self._task = task
        self._worker_pid = worker_pid
        self._steps = steps
        self._messages = messages
        for number in range(messages):
            task.signal("next", number)

    def cpu_us_per_step(self) -> float:
        saved_steps = self._steps + self._messages * STEPS_PER_MESSAGE
        before_ns = cpu_ns_of(self._worker_pid)
        self._task.signal("next", self._messages)
        self._messages += 1
        self.wait_until_blocked()
        return (cpu_ns_of(self._worker_pid) - before_ns) / 1000 / saved_steps

    def wait_until_blocked(self) -> None:
        wait_until(lambda: self._task.status() == "blocked", WAIT_S, what=lambda: "the task keeps its slot")


@contextmanager
def replaying() -> Iterator[list[Conversation]]:
    """Yield a lenient and a strict task that have saved steps, and then two that have saved messages."""
    with lab() as running, connected(app, running.address):
        worker = running.start_worker(concurrency=4, app=f"{__name__}:app")
        app.client.pause_queue(DEFAULT_QUEUE)  # so that a task's first run handles all its messages
        conversations = [
            Conversation(task.send(steps), worker.pid, steps=steps, messages=messages)
            for steps, messages in ((SAVED_STEPS, 0), (0, SAVED_STEPS // STEPS_PER_MESSAGE))
            for task in (lenient, strict)
        ]
        app.client.resume_queue(DEFAULT_QUEUE)
        for conversation in conversations:
            conversation.wait_until_blocked()
        yield conversations
