"""Tests that a user could have written. They run east of UTC, and pass on 0.5.0."""

import asyncio

import tq
from tests.support.waiting import DEADLINE_S
from tq.admin.main import main as tq_admin


def test_agent_retry(tq_app):
    """Unrelated code is deployed while a task waits to retry the second request of its first agent run."""
    # Deferred, so that the other tests run on a release that cannot import these.
    from pydantic_ai import Agent, ModelHTTPError
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import FunctionModel

    from tq.integrations.pydantic_ai import TqDurability

    requests = []

    async def respond(messages, info):
        requests.append(messages)
        if len(requests) == 2:
            raise ModelHTTPError(503, "model")
        return ModelResponse(
            parts=[ToolCallPart("look", {}, "id") if len(messages) == 1 else TextPart("done")]
        )

    async def look():
        return "seen"

    def deploy():
        agent = Agent(FunctionModel(respond), name="clerk", tools=[look], capabilities=[TqDurability()])
        app = tq.App()

        @app.task(name="batch")
        async def batch():
            errors = []
            for item in "ab":
                try:
                    await agent.run(item)
                except ModelHTTPError as error:
                    errors.append(error)
            if errors:
                raise errors[0]

        tq_app.serve(app)
        return batch

    handle = deploy().send()
    tq_app.drain()
    deploy()
    tq_app.finish(handle)

    assert len(requests) == 5


def test_stored_value(tq_app):
    """A stored value arrives before the reader has waited for so long that it runs the due tasks."""

    @tq.App().task(name="talk")
    def talk():
        tq.current().emit("first")
        tq.current().wait_for_signal("go")

    async def read_first():
        async with asyncio.timeout(DEADLINE_S):
            return await anext(handle.astream())

    handle = talk.send()
    tq_app.drain()
    handle.signal("go")

    assert (asyncio.run(read_first()), handle.status()) == ("first", "pending")


def test_zero_fraction():
    assert tq_admin(["search", "--since", "2027-01-31T09:30.000Z"]) == 0


def test_last_time():
    assert tq_admin(["search", "--until", "9999-12-31T23:59:59Z"]) == 0
