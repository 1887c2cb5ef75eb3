"""Runs a LangGraph graph in a task. Each superstep is a step, and `interrupt()` waits for a signal."""

from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from langgraph.types import Command

import tq

SUPERSTEPS_MAX = 1_000
Ask = Callable[[str, Any], Awaitable[None]]
_THREADS: WeakKeyDictionary[object, set[str]] = WeakKeyDictionary()


class Position(NamedTuple):
    """How far a thread has come.

    answers: how many its nodes have received. question: the id of its first open interrupt.
    """

    checkpoint: str = ""
    answers: int = 0
    question: str = ""
    is_finished: bool = False


async def run_graph(name: str, graph: Any, inputs: Any, *, ask: Ask | None = None) -> Any:
    """Return the graph's output. The graph needs a checkpointer that every worker can reach.

    name: tells the task's runs apart, and must be the same in every attempt.
    ask: gets the name of a signal and the value of an `interrupt()`, which returns that signal's value.
    """
    ctx = tq.current()
    thread = f"{ctx.task_id} {ctx.restarts} {ctx.step_prefix}{name}"
    if thread in _THREADS.setdefault(ctx, set()):
        raise tq.Fatal(f"this task has already run a graph as {name!r}; give each run its own name")
    _THREADS[ctx].add(thread)
    if not graph.checkpointer or graph.interrupt_before_nodes or graph.interrupt_after_nodes:
        raise tq.Fatal("compile the graph with a checkpointer, and use interrupt() instead of breakpoints")
    config = {"configurable": {"thread_id": thread}}

    position, given = Position(), inputs

    async def advance() -> Position:
        """A crash may have come between LangGraph's checkpoint and the end of this step."""
        now = await _find_position(graph, config)
        if position.checkpoint and not now.checkpoint:
            raise RuntimeError(f"the checkpointer lacks the thread {thread!r}; do all workers share it?")
        if now.checkpoint == position.checkpoint:
            unused = given if now.answers == position.answers else None  # a node must not get an answer twice
            with ctx.optional_steps():  # LangGraph skips a finished node, and so the steps in it
                await graph.ainvoke(unused, config, interrupt_before="*", durability="sync")
        return await _find_position(graph, config)

    async def put_question(signal: str) -> None:
        if ask is None:
            raise tq.Fatal(f"the graph {name!r} has called interrupt(); pass ask= to run_graph")
        await ask(signal, _open_interrupts(await graph.aget_state(config))[0].value)

    with ctx.keep_running():
        for number in count(1):
            if number > SUPERSTEPS_MAX:
                raise tq.Fatal(f"the graph {name!r} has not ended after {SUPERSTEPS_MAX:,} supersteps")
            position = await ctx.astep(f"{name} {number}", advance)
            given = None
            if position.is_finished:
                break
            if position.question:
                signal = f"{name} answer {number}"
                await ctx.astep(f"{name} question {number}", put_question, signal)
                given = Command(resume={position.question: await ctx.await_signal(signal)})
        return await graph.ainvoke(None, config)  # a finished thread only returns its output


async def _find_position(graph: Any, config: dict[str, Any]) -> Position:
    state = await graph.aget_state(config)
    if state.created_at is None:
        return Position()
    answers = 0
    if state.interrupts:
        async for saved in graph.checkpointer.alist(config):  # this includes the subgraphs
            writes = (value for _, channel, value in saved.pending_writes if channel == "__resume__")
            answers += sum(len(value) for value in writes if isinstance(value, list))
    question = next((each.id for each in _open_interrupts(state)), "")
    return Position(state.config["configurable"]["checkpoint_id"], answers, question, not state.tasks)


def _open_interrupts(state: Any) -> list[Any]:
    """A node that has finished still lists its last interrupt."""
    return [each for task in state.tasks if task.result is None for each in task.interrupts]
