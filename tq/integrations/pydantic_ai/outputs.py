"""Saves the result of an output function, together with the validators and hooks around it."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic import ValidationError
from pydantic_ai import ModelRetry, NativeOutput, PromptedOutput, RunContext, TextOutput, ToolOutput
from pydantic_ai.exceptions import ToolRetryError
from pydantic_ai.output import OutputContext

import tq
from tq.app.framework.running import watching_deps
from tq.integrations.pydantic_ai import runs
from tq.integrations.pydantic_ai.saved_runs import SavedRun
from tq.integrations.pydantic_ai.tool_usage import CallUsage


async def save_output(
    run: SavedRun, ctx: RunContext[Any], output: OutputContext, process: Callable[[], Awaitable[Any]]
) -> Any:
    """Call `process` in a step. Where its result cannot be saved, warn, and call it in every replay."""
    task, call = tq.current(), _OutputCall(ctx, output.function_name or "output", process)
    place = f" turn {ctx.run_step}" + (
        "" if output.tool_call is None else f" {output.tool_call.tool_call_id}"
    )
    with runs.naming(place):
        step, unsaved_step = (runs.step_name(f"{run.agent}__{each}") for each in ("output", "unsaved_output"))
    # In an old history it is no step, so any steps inside it have other names.
    if run.names and step not in run.names and not await task.apatched(step):
        call.warn("was not saved by the code that first called it")
        return await process()

    async def call_output_function() -> dict[str, Any]:
        with runs.naming(place):
            return await call.run()

    for function in _functions(ctx.agent and ctx.agent.output_type):
        if output.function_name in (None, getattr(function, "__name__", None)):
            vars(call_output_function)["__wrapped__"] = function  # tq can save the classes that it names
    with task.optional_steps():  # a deploy may change the type of the output
        try:
            with watching_deps(ctx.deps):
                saved = await task.astep(step, call_output_function)
            return call.finish(saved)
        except tq.TqError:
            if call.outcome is None and unsaved_step not in run.names:
                raise
        await task.astep(unsaved_step, lambda: None)
    call.warn("cannot be saved; return plain data, or a dataclass or model that its annotation names")
    return await process() if call.outcome is None else call.finish(call.outcome)


@dataclass
class _OutputCall:
    """One call of an agent's output function, which is saved as a step.

    outcome: the value of the step, if this run has called the function. rejection: what it raised then.
    """

    ctx: RunContext[Any]
    name: str
    process: Callable[[], Awaitable[Any]]
    outcome: dict[str, Any] | None = None
    rejection: Exception | None = None

    async def run(self) -> dict[str, Any]:
        usage = CallUsage(self.ctx.usage)
        try:
            self.outcome = {"result": await self.process()}
        except (ModelRetry, ToolRetryError, ValidationError) as error:
            self.outcome, self.rejection = {"retry": str(error)}, error
        usage.total = self.ctx.usage
        return {**self.outcome, "usage": usage.dump()}

    def finish(self, saved: dict[str, Any]) -> Any:
        if self.outcome is None:
            usage = CallUsage(self.ctx.usage)
            usage.restore(saved["usage"])
            self.ctx.usage.incr(usage.added)
        if "retry" in saved:
            raise self.rejection or ModelRetry(saved["retry"])
        return (self.outcome or saved)["result"]

    def warn(self, problem: str) -> None:
        text = f"the output function {self.name!r} runs in every replay, because its result {problem}"
        tq.current().logger.warning("output_not_saved", text)


def _functions(output_type: object) -> Iterator[object]:
    match output_type:
        case ToolOutput(output=inner) | TextOutput(output_function=inner):
            yield from _functions(inner)
        case NativeOutput(outputs=inner) | PromptedOutput(outputs=inner):
            yield from _functions(inner)
        case Sequence() if not isinstance(output_type, str):
            for each in output_type:
                yield from _functions(each)
        case _ if callable(output_type) and not isinstance(output_type, type):
            yield output_type
