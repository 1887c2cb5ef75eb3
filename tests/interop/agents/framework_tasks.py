"""Tasks that use the examples for the OpenAI Agents SDK and LangGraph. The first call of `slow` hangs."""

import asyncio
import operator
from pathlib import Path
from typing import Annotated, TypedDict

from agents import Agent, Model, ModelResponse, Usage, function_tool, set_tracing_disabled
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, StateGraph
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage, ResponseOutputText

import tq
from examples.agent.with_langgraph import run_graph
from examples.agent.with_openai_agents import run_agent

set_tracing_disabled(True)
app = tq.App(replay="strict")
CALLS = Path("calls")


async def work(name):
    CALLS.write_text(f"{CALLS.read_text()}{name}\n")
    if name == "slow" and CALLS.read_text().split().count(name) == 1:
        await asyncio.Event().wait()
    return name


class Scripted(Model):
    async def get_response(self, system_instructions, input, *args, **kwargs):
        await work("model")
        if results := [item["output"] for item in input if item.get("type") == "function_call_output"]:
            text = ResponseOutputText(type="output_text", text=" ".join(results), annotations=[])
            output = [
                ResponseOutputMessage(
                    id="m", type="message", role="assistant", status="completed", content=[text]
                )
            ]
        else:
            output = [
                ResponseFunctionToolCall(
                    type="function_call", name="tool", call_id=name, arguments=f'{{"name": "{name}"}}'
                )
                for name in ("quick", "slow")
            ]
        return ModelResponse(output=output, usage=Usage(requests=1, total_tokens=5), response_id=None)

    def stream_response(self, *args, **kwargs):
        raise AssertionError("Runner.run does not stream")


@function_tool
async def tool(name: str) -> str:
    return await work(name)


agent = Agent(name="support", model=Scripted(), tools=[tool])


@app.task(name="openai")
async def with_openai_agents() -> str:
    result = await run_agent("answer", agent, "hi")
    await tq.current().asleep("replay it all", 0.1)
    assert result.context_wrapper.usage.total_tokens == 10
    return result.final_output


class State(TypedDict):
    done: Annotated[list[str], operator.add]


async def quick(state):
    return {"done": [await work("quick")]}


async def slow(state):
    return {"done": [await work("slow")]}


@app.task(name="langgraph")
async def with_langgraph() -> str:
    builder = StateGraph(State).add_sequence([quick, slow]).add_edge(START, "quick")
    async with AsyncSqliteSaver.from_conn_string("checkpoints.db") as saver:
        state = await run_graph("graph", builder.compile(checkpointer=saver), {"done": []})
    await tq.current().asleep("replay it all", 0.1)
    return " ".join(state["done"])
