"""The examples for the OpenAI Agents SDK and LangGraph, on the real frameworks. pytest runs this by name."""

import asyncio
import operator
from collections import Counter
from typing import Annotated, TypedDict

import pytest
from agents import (
    Agent,
    Model,
    ModelResponse,
    ShellTool,
    ToolOutputText,
    Usage,
    function_tool,
    handoff,
    set_tracing_disabled,
)
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, StateGraph
from langgraph.types import interrupt
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage, ResponseOutputText
from pydantic import create_model

import tq
from examples.agent.with_langgraph import run_graph
from examples.agent.with_openai_agents import run_agent
from tq.worker.replay_check.command import CheckOptions, check_replay

set_tracing_disabled(True)


class Job:
    """A strict task that runs a function, and then replays it."""

    def __init__(self, tq_app):
        self.tq_app, self.calls, self.questions = tq_app, [], []

    def send(self, function):
        self.app = tq.App(self.tq_app.address, replay="strict")

        @self.app.task
        async def job():
            result = await function()
            await tq.current().asleep("replay", 1)
            return result

        self.handle = job.send()
        self.tq_app.drain()
        return self

    def finish(self):
        return self.tq_app.finish(self.handle)

    async def ask(self, signal, *question):
        self.questions.append((signal, *question))

    def answer(self, number, value):
        calls = len(self.calls)
        assert not asyncio.run(check_replay(self.app, CheckOptions())).mismatches
        assert len(self.calls) == calls
        self.handle.signal(self.questions[number][0], value)
        self.tq_app.drain()

    def assert_refused(self, text):
        with pytest.raises(tq.TaskFailed, match=text):
            self.finish()
        assert len(self.handle.info().attempts) == 1


@pytest.fixture
def job(tq_app):
    return Job(tq_app)


def raising_once(calls, outcome):
    calls.append("work")
    if calls.count("work") == 1:
        raise outcome
    return "done"


OUTCOMES = [(tq.RetryLater(after="10m"), 601), (tq.Snooze("5m"), 301)]


# The OpenAI Agents SDK


class Scripted(Model):
    """Calls these tools together. Then it answers with the prompt and their results."""

    def __init__(self, calls, *tools):
        self.calls, self.tools = calls, tools

    async def get_response(self, system_instructions, input, *args, **kwargs):
        self.calls.append("model")
        results = {item["call_id"]: item["output"] for item in input if "output" in item}
        output = [
            ResponseFunctionToolCall(type="function_call", name=tool, call_id=tool, arguments="{}")
            for tool in self.tools
            if tool not in results
        ]
        if not output:
            words = " ".join([input[0]["content"], *(str(results[tool]) for tool in self.tools)])
            text = ResponseOutputText(type="output_text", text=words, annotations=[])
            output = [
                ResponseOutputMessage(
                    id="m", type="message", role="assistant", status="completed", content=[text]
                )
            ]
        return ModelResponse(output=output, usage=Usage(requests=1), response_id=None)

    def stream_response(self, *args, **kwargs):
        raise AssertionError("Runner.run does not stream")


def agent_with(job, *tools, **options):
    model = Scripted(job.calls, *(each.name for each in tools))
    return Agent(name="support", model=model, tools=list(tools), **options)


def noting_tool(job, name, result="ok", **options):
    async def call():
        job.calls.append(name)
        return result

    return function_tool(call, name_override=name, **options)


async def answer(agent, name="run", **options):
    return (await run_agent(name, agent, name, **options)).final_output


def test_concurrent_and_later_runs_of_an_agent_keep_their_answers(job):
    async def instructions(context, agent):
        if (context.context == "ann") == (tq.current().attempt == 1):
            await asyncio.sleep(0.02)
        return ""

    agent = agent_with(job, noting_tool(job, "look"), instructions=instructions)

    async def three():
        both = await asyncio.gather(*(answer(agent, each, context=each) for each in ("ann", "bob")))
        return [*both, await answer(agent, "eve")]

    assert job.send(three).finish() == ["ann ok", "bob ok", "eve ok"]
    assert Counter(job.calls) == {"model": 6, "look": 3}


def test_concurrent_runs_of_an_agent_wait_for_their_own_approvals(job):
    async def is_needed(*_):
        return "pay" not in job.calls

    pay = noting_tool(job, "pay", needs_approval=is_needed, is_enabled=lambda *_: "pay" not in job.calls)
    agent = agent_with(job, noting_tool(job, "look"), pay)
    job.send(lambda: asyncio.gather(*(answer(agent, each, ask=job.ask) for each in ("ann", "bob"))))
    job.questions.sort()
    assert job.questions == [("ann approval 1", "pay", "{}"), ("bob approval 1", "pay", "{}")]

    job.answer(1, False)
    job.answer(0, True)

    ann, bob = job.finish()
    assert ann == "ann ok ok" and "not approved" in bob
    assert Counter(job.calls) == {"model": 4, "look": 2, "pay": 1} and len(job.questions) == 2


def test_a_rejected_call_does_not_run_although_a_deploy_no_longer_asks(job):
    pay = noting_tool(job, "pay", needs_approval=True)
    agent = agent_with(job, pay)
    job.send(lambda: answer(agent, ask=job.ask))
    pay.needs_approval = False
    job.answer(0, False)

    assert "not approved" in job.finish() and "pay" not in job.calls


def test_an_agent_starts_over_after_a_restart(job):
    agent = agent_with(job, noting_tool(job, "look"))
    job.send(lambda: answer(agent)).handle.cancel()
    job.handle.retry(restart=True)

    assert (job.finish(), job.calls.count("look")) == ("run ok", 2)


@pytest.mark.parametrize(("outcome", "waited_s"), OUTCOMES)
def test_a_tool_can_ask_for_a_later_run(job, outcome, waited_s):
    start = job.tq_app.now
    agent = agent_with(job, function_tool(lambda: raising_once(job.calls, outcome), name_override="work"))

    assert job.send(lambda: answer(agent)).finish() == "run done"
    assert (job.tq_app.now - start).total_seconds() == waited_s and job.calls.count("model") == 2


def test_a_tool_can_wait_and_its_ordinary_error_goes_to_the_model(job):
    @function_tool
    async def wait() -> str:
        await tq.current().asleep("pause", "1h")
        return "woke"

    broken = function_tool(lambda: raising_once(job.calls, KeyError("k")), name_override="broken")
    agent = agent_with(job, wait, broken)

    assert job.send(lambda: answer(agent)).finish().startswith("run woke An error occurred")
    assert job.calls == ["model", "work", "model"]


@pytest.mark.parametrize(
    ("result", "seen"),
    [
        (create_model("Order", id=int)(id=7), "id=7"),
        (ToolOutputText(text="hi"), "[{'type': 'input_text', 'text': 'hi'}]"),
    ],
)
def test_a_result_of_any_class_is_saved(job, result, seen):
    agent = agent_with(job, noting_tool(job, "look", result))

    assert (job.send(lambda: answer(agent)).finish(), job.calls.count("look")) == (f"run {seen}", 1)


@pytest.mark.parametrize("wrap", [lambda agent: agent, handoff])
def test_the_target_of_a_handoff_is_saved_too(job, wrap):
    target = agent_with(job, noting_tool(job, "pay", needs_approval=True))
    first = Agent(name="first", model=Scripted(job.calls, "transfer_to_support"), handoffs=[wrap(target)])
    target.handoffs = [first]
    job.send(lambda: answer(first, ask=job.ask)).answer(0, True)

    assert (job.finish(), job.calls) == ("run ok", ["model", "model", "pay", "model"])


def test_what_an_agent_cannot_do_is_refused(job):
    asking = agent_with(job, noting_tool(job, "pay", needs_approval=True))
    fatal = function_tool(lambda: raising_once(job.calls, tq.Fatal("hopeless")), name_override="work")
    large = noting_tool(job, "large", "x" * 11 * 1024**2)
    inner = asking.as_tool("inner", "", parameters=create_model("Nothing"))
    plain = agent_with(job)

    job.send(lambda: answer(asking)).assert_refused("pass ask=")
    job.send(lambda: answer(agent_with(job, fatal))).assert_refused("hopeless")
    job.send(lambda: answer(agent_with(job, large))).assert_refused("PayloadTooLarge")
    job.send(lambda: answer(agent_with(job, inner), ask=job.ask)).assert_refused("use a handoff")
    job.send(lambda: answer(agent_with(job, ShellTool(executor=str)))).assert_refused("use function tools")
    job.send(lambda: asyncio.gather(answer(plain), answer(plain))).assert_refused("its own name")
    assert "pay" not in job.calls


# LangGraph


class State(TypedDict):
    done: Annotated[list, operator.add]


def graph_of(*nodes, is_parallel=False, checkpointer=True, **options):
    builder = StateGraph(State)
    for number, node in enumerate(nodes):
        builder.add_node(f"n{number}", node)
        builder.add_edge(START if is_parallel or not number else f"n{number - 1}", f"n{number}")
    return builder.compile(checkpointer=InMemorySaver() if checkpointer else None, **options)


def noting_node(job):
    async def double(state):
        job.calls.append("double")
        return {"done": [state["done"][-1] * 2]}

    return double


async def output(graph, name="run", first=1, **options):
    return (await run_graph(name, graph, {"done": [first]}, **options))["done"]


def test_concurrent_and_later_runs_of_a_graph_keep_their_results_and_a_restart_starts_over(job):
    graph = graph_of(noting_node(job), noting_node(job))

    async def three():
        both = await asyncio.gather(output(graph, "a", 1), output(graph, "b", 2))
        return [*both, await output(graph, "c", 3)]

    job.send(three).handle.cancel()
    job.handle.retry(restart=True)

    assert (job.finish(), len(job.calls)) == ([[1, 2, 4], [2, 4, 8], [3, 6, 12]], 12)


@pytest.mark.parametrize("is_nested", [False, True])
def test_each_interrupt_gets_its_own_answer_although_its_node_is_retried(job, is_nested):
    async def review(state):
        first = interrupt("ok?")
        raising_once(job.calls, tq.Snooze(0))
        return {"done": [first, interrupt("ok?")]}

    graph = graph_of(noting_node(job), graph_of(review, checkpointer=False) if is_nested else review)
    job.send(lambda: output(graph, ask=job.ask)).answer(0, "a")
    job.answer(1, "b")

    assert job.finish()[-2:] == ["a", "b"]
    assert job.calls.count("double") == 1 and [value for _, value in job.questions] == ["ok?", "ok?"]


@pytest.mark.parametrize("update", [True, False])
def test_parallel_nodes_get_their_own_answers(job, update):
    def asking(question):
        async def node(state):
            job.calls.append(answer := interrupt(question))
            return {"done": [answer]} if update else None

        return node

    graph = graph_of(asking("x"), asking("y"), is_parallel=True)
    job.send(lambda: output(graph, ask=job.ask))
    for number in range(2):
        job.answer(number, job.questions[number][1].upper())

    assert job.finish() == [1, "X", "Y"][: 3 if update else 1]
    assert sorted(job.calls) == ["X", "Y"] and len(job.questions) == 2


@pytest.mark.parametrize(("outcome", "waited_s"), OUTCOMES)
def test_a_node_can_ask_for_a_later_run(job, outcome, waited_s):
    start = job.tq_app.now
    graph = graph_of(noting_node(job), lambda state: {"done": [raising_once(job.calls, outcome)]})

    assert job.send(lambda: output(graph)).finish() == [1, 2, "done"]
    assert (job.tq_app.now - start).total_seconds() == waited_s and job.calls.count("double") == 1


def test_a_node_in_a_loop_gets_a_new_signal_each_time(job):
    async def receive(state):
        return {"done": [await tq.current().await_signal("value")]}

    builder = StateGraph(State).add_node(receive).add_edge(START, "receive")
    builder.add_conditional_edges("receive", lambda state: END if len(state["done"]) == 3 else "receive")
    graph = builder.compile(checkpointer=InMemorySaver())
    job.send(lambda: output(graph))
    for value in "ab":
        job.handle.signal("value", value)
        job.tq_app.drain()

    assert job.finish() == [1, "a", "b"]


def test_what_a_graph_cannot_do_is_refused(job):
    node = noting_node(job)
    plain, fatal = graph_of(node), graph_of(lambda state: raising_once(job.calls, tq.Fatal("hopeless")))

    job.send(lambda: output(graph_of(lambda state: interrupt("ok?")))).assert_refused("pass ask=")
    job.send(lambda: output(fatal)).assert_refused("hopeless")
    job.send(lambda: output(graph_of(node, checkpointer=False))).assert_refused("with a checkpointer")
    job.send(lambda: output(graph_of(node, interrupt_before=["n0"]))).assert_refused("breakpoints")
    job.send(lambda: asyncio.gather(output(plain), output(plain))).assert_refused("its own name")
