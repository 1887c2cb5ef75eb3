"""Runs an OpenAI Agents SDK agent in a task. Each model request and function tool call is a step."""

from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import replace
from functools import partial
from inspect import isawaitable
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import agents
from agents import Agent, FunctionTool, Handoff, Model, ModelResponse, Runner, RunResult, UserError
from agents.agent_tool_state import get_agent_tool_state_scope, peek_agent_tool_run_result
from agents.tool import resolve_function_tool_failure_error_function, set_function_tool_failure_error_function
from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

import tq

RESPONSE = TypeAdapter(ModelResponse)
OUTCOMES = (tq.Fatal, tq.RetryLater)
HOSTED_TOOLS = (
    agents.WebSearchTool,
    agents.FileSearchTool,
    agents.CodeInterpreterTool,
    agents.ImageGenerationTool,
)
CONTENT_TYPES = ("text", "image", "file")
Ask = Callable[[str, str, str], Awaitable[None]]
_RUNS: WeakKeyDictionary[object, set[str]] = WeakKeyDictionary()


async def run_agent(
    name: str, agent: Agent, prompt: Any, *, ask: Ask | None = None, context: Any = None, max_turns: int = 10
) -> RunResult:
    """`Runner.run` for a task. Each agent's model must be a `Model`, not a name.

    name: tells the task's runs apart, and must be the same in every attempt.
    ask: gets the name of a signal, a tool and its arguments. The signal's value, True or False, decides.
    """
    ctx = tq.current()
    if ctx.step_prefix + name in _RUNS.setdefault(ctx, set()):
        raise tq.Fatal(f"this task has already run an agent as {name!r}; give each run its own name")
    _RUNS[ctx].add(ctx.step_prefix + name)
    run = partial(Runner.run, _durable_agent(name, agent, {}), max_turns=max_turns)
    numbers = count(1)
    try:
        with ctx.keep_running():
            result = await run(prompt, context=context)
            while calls := {f"{name} approval {next(numbers)}": each for each in result.interruptions}:
                if ask is None:
                    raise tq.Fatal(f"a tool of {agent.name!r} needs approval; pass ask= to run_agent")
                for signal, call in calls.items():
                    await ctx.astep(f"{signal} asked", ask, signal, call.name, call.arguments)
                state = result.to_state()
                for signal, call in calls.items():
                    (state.approve if await ctx.await_signal(signal) is True else state.reject)(call)
                result = await run(state)
    except UserError as error:
        if isinstance(error.__cause__, OUTCOMES):  # the SDK wraps what a tool raises
            raise error.__cause__ from error.__cause__.__cause__
        raise
    return result


class DurableModel(Model):  # type: ignore[misc]
    def __init__(self, run: str, model: Model) -> None:
        self.run = run
        self.model = model

    async def get_response(self, *args: Any, **kwargs: Any) -> ModelResponse:
        async def request() -> bytes:
            return RESPONSE.dump_json(await self.model.get_response(*args, **kwargs))

        return RESPONSE.validate_json(await tq.current().astep(f"{self.run} model", request))

    def stream_response(self, *args: Any, **kwargs: Any) -> Any:
        raise tq.Fatal("a streamed response is not saved; use run_agent")


def _durable_agent(run: str, agent: Agent, clones: dict[int, Agent]) -> Agent:
    """clones: of the agents that have been converted, since handoffs may form a cycle."""
    if id(agent) in clones:
        return clones[id(agent)]
    if not isinstance(agent.model, Model):
        raise tq.Fatal(f"the model of {agent.name!r} must be a Model, not a name")
    if agent.mcp_servers or not all(isinstance(each, (FunctionTool, *HOSTED_TOOLS)) for each in agent.tools):
        raise tq.Fatal(f"{agent.name!r} has tools whose calls would not be saved; use function tools")
    tools = [_durable_tool(run, each) if isinstance(each, FunctionTool) else each for each in agent.tools]
    clone = clones[id(agent)] = agent.clone(model=DurableModel(run, agent.model), tools=tools)

    async def hand_off(handoff: Handoff, *args: Any) -> Agent:
        return _durable_agent(run, await handoff.on_invoke_handoff(*args), clones)

    clone.handoffs = [
        replace(each, on_invoke_handoff=partial(hand_off, each))
        if isinstance(each, Handoff)
        else _durable_agent(run, each, clones)
        for each in agent.handoffs
    ]
    return clone


def _durable_tool(run: str, original: FunctionTool) -> FunctionTool:
    def describe_error(context: Any, error: Exception) -> Any:
        """The SDK would give any exception to the model as text. None makes it raise the exception."""
        describe = resolve_function_tool_failure_error_function(original, context)
        return (
            None
            if describe is None or isinstance(error, (*OUTCOMES, tq.TqError))
            else describe(context, error)
        )

    tool = set_function_tool_failure_error_function(copy(original), describe_error)
    invoke, step = tool.on_invoke_tool, f"{run} {tool.qualified_name}"

    async def call(context: Any, arguments: str) -> Any:
        result = await invoke(context, arguments)
        inner = peek_agent_tool_run_result(context.tool_call, scope_id=get_agent_tool_state_scope(context))
        if inner is not None and inner.interruptions:
            raise tq.Fatal(f"the agent inside the tool {tool.name!r} needs approval; use a handoff instead")
        return _as_plain_data(result, is_json=tool.output_json_schema is not None)

    async def call_once(context: Any, arguments: str) -> Any:
        return await tq.current().astep(f"{step} {context.tool_call_id}", call, context, arguments)

    tool.on_invoke_tool = call_once
    # A replay must get the same answers, although the tool may have changed what they depend on.
    if callable(is_enabled := tool.is_enabled):
        tool.is_enabled = lambda *args: tq.current().astep(f"{step} is enabled", is_enabled, *args)

    async def needs_approval(*args: Any) -> Any:
        needs = original.needs_approval  # read in the step, because a replay compares what a step captures
        answer = needs(*args) if callable(needs) else needs
        return await answer if isawaitable(answer) else answer

    tool.needs_approval = lambda *args: tq.current().astep(
        f"{step} {args[2]} needs approval", needs_approval, *args
    )
    return tool


def _as_plain_data(result: Any, *, is_json: bool) -> Any:
    """Return what the model gets. Unless it is JSON or content, such as an image, that is text."""
    items = result if isinstance(result, list | tuple) and result else [result]
    kinds = [each.get("type") if isinstance(each, dict) else getattr(each, "type", None) for each in items]
    if is_json or all(kind in CONTENT_TYPES for kind in kinds):
        return to_jsonable_python(result, by_alias=True, fallback=str)
    return str(result)
