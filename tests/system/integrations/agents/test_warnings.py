"""What a durable agent cannot make right gets a warning."""

import asyncio
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, ModelRetry, RunContext
from pydantic_ai.capabilities import Hooks
from pydantic_ai.messages import TextPart

import tq
from tests.support.logged import logged
from tests.system.integrations.agents.support import call, scripted
from tq.integrations.pydantic_ai import TqDurability


class Cart(BaseModel):
    total: int = 0


@dataclass(slots=True)
class Deps:
    sources: list = field(default_factory=list)
    carts: dict = field(default_factory=lambda: {"a": Cart()})
    client: object = field(default_factory=SimpleNamespace)
    _cache: dict = field(default_factory=dict)


def cyclic():
    values = []
    values.append(values)
    return values


def warnings_of(tq_app, event, agent, make_deps=Deps):
    """Run the agent, and replay it."""

    @tq.App().task
    async def answer():
        await agent.run("hi", deps=make_deps())
        await tq.current().asleep("pause", "1s")

    with logged() as log:
        tq_app.finish(answer.send())
    return [line["message"] for line in log.lines(event)]


def deps_of_runs(tq_app, agent, make_deps=Deps):
    runs = []
    warnings_of(tq_app, "", agent, lambda: runs.append(make_deps()) or runs[-1])
    return runs


def data_of(deps):
    return (deps.sources, deps.carts) if isinstance(deps, Deps) else deps


def agent_that_calls_twice(use, *capabilities):
    def lookup(ctx: RunContext) -> str:
        use(ctx.deps)
        return "found"

    model = scripted([call("lookup", "a")], [call("lookup", "b")])
    return Agent(model, name="support", tools=[lookup], capabilities=[*capabilities, TqDurability()])


@pytest.mark.parametrize(
    ("make_deps", "change"),
    [
        (Deps, lambda deps: deps.sources.append("page")),
        (Deps, lambda deps: setattr(deps.carts["a"], "total", 5)),
        (lambda: Deps([0] * 3_000), lambda deps: deps.sources.append("page")),
        (lambda: Deps([0] * 3_000), lambda deps: setattr(deps.carts["a"], "total", 5)),
        (SimpleNamespace, lambda deps: setattr(deps, "user", "a")),
        (lambda: {"calls": 0}, lambda deps: deps.update(calls=deps["calls"] + 1)),
        (set, lambda deps: deps.add("page")),
    ],
    ids=["list", "nested model", "long list", "beside a long list", "plain object", "dict", "set"],
)
def test_a_replay_restores_what_a_tool_changes_in_its_deps(tq_app, make_deps, change):
    first, replayed = deps_of_runs(tq_app, agent_that_calls_twice(change), make_deps)

    assert data_of(replayed) == data_of(first) != data_of(make_deps())


@pytest.mark.parametrize(
    ("make_deps", "use"),
    [
        (lambda: None, repr),
        (Deps, repr),
        (cyclic, repr),
        (Deps, lambda deps: setattr(deps.client, "is_connected", True)),
        (Deps, lambda deps: deps._cache.update(a=1)),
    ],
    ids=["no deps", "read", "cycle", "client", "private"],
)
def test_a_tool_that_only_uses_its_deps_is_replayed(tq_app, make_deps, use):
    assert len(deps_of_runs(tq_app, agent_that_calls_twice(use), make_deps)) == 2


def test_a_hook_may_change_the_deps_because_a_replay_runs_it(tq_app):
    async def keep(ctx, *, result, **_):
        ctx.deps.sources.append(result)
        return result

    agent = agent_that_calls_twice(repr, Hooks(after_tool_execute=keep))

    assert [deps.sources for deps in deps_of_runs(tq_app, agent)] == [["found", "found"]] * 2


@pytest.mark.parametrize("do_tools_change", [False, True])
def test_parallel_tools_and_their_hooks_change_the_deps_once(tq_app, do_tools_change):
    both_run, hook_has_run = asyncio.Barrier(2), asyncio.Event()

    async def lookup(ctx: RunContext, is_slow: bool = False) -> str:
        await both_run.wait()
        if is_slow:
            await hook_has_run.wait()
        if do_tools_change:
            ctx.deps.sources.append("page")
        return "found"

    async def keep(ctx, *, result, **_):
        ctx.deps.sources.append(result)
        hook_has_run.set()
        return result

    model = scripted([call("lookup", "a"), call("lookup", "b", is_slow=True)])
    capabilities = [Hooks(after_tool_execute=keep), TqDurability()]
    agent = Agent(model, name="support", tools=[lookup], capabilities=capabilities)

    first, replayed = deps_of_runs(tq_app, agent)

    assert (replayed.sources, len(first.sources)) == (first.sources, 4 if do_tools_change else 2)


@pytest.mark.parametrize(
    ("first_turn", "stream", "expected"),
    [
        ([TextPart("rude")], True, 1),
        ([TextPart("rude")], False, 0),
        ([TextPart("polite")], True, 0),
        ([TextPart("let me see"), call("refuse")], True, 0),
    ],
    ids=["rejected", "not streamed", "accepted", "a tool's retry"],
)
def test_streamed_text_that_a_validator_rejects_is_reported(tq_app, first_turn, stream, expected):
    def refuse() -> str:
        raise ModelRetry("try something else")

    model = scripted(first_turn, [TextPart("polite")])
    agent = Agent(model, name="support", tools=[refuse], capabilities=[TqDurability(stream=stream)])

    @agent.output_validator
    def check(text: str) -> str:
        if text == "rude":
            raise ModelRetry("be polite")
        return text

    assert len(warnings_of(tq_app, "rejected_text_streamed", agent)) == expected
