"""Makes the model requests and function tools of an OpenAI Agents SDK agent steps of the running task."""

from copy import copy
from typing import Any

from agents import Agent, FunctionTool, Model, ModelResponse
from pydantic import TypeAdapter

from tq import Fatal, current

RESPONSE = TypeAdapter(ModelResponse)


class DurableModel(Model):  # type: ignore[misc]
    def __init__(self, name: str, model: Model) -> None:
        self.name, self.model = name, model

    async def get_response(self, *args: Any, **kwargs: Any) -> ModelResponse:
        async def request() -> bytes:
            return RESPONSE.dump_json(await self.model.get_response(*args, **kwargs))

        return RESPONSE.validate_json(await current().astep(f"{self.name} model", request))

    def stream_response(self, *args: Any, **kwargs: Any) -> Any:
        raise Fatal("a streamed response is not saved; use Runner.run")


def durable_tool(tool: FunctionTool) -> FunctionTool:
    async def invoke(context: Any, arguments: str) -> Any:
        name = f"{tool.name} {context.tool_call_id}"  # parallel calls need names of their own
        return await current().astep(name, tool.on_invoke_tool, context, arguments)

    wrapped = copy(tool)
    wrapped.on_invoke_tool = invoke
    return wrapped


def durable(agent: Agent) -> Agent:
    """The agent's model must be a `Model`, not a name."""
    tools = [durable_tool(each) if isinstance(each, FunctionTool) else each for each in agent.tools]
    return agent.clone(model=DurableModel(agent.name, agent.model), tools=tools)
