"""The tools of a local MCP server are steps. pytest runs this module by name."""

import sys
from pathlib import Path

from fastmcp.client.transports import StdioTransport
from pydantic_ai import Agent
from pydantic_ai.mcp import MCPToolset

import tq
from tests.system.integrations.agents.support import call, scripted
from tq.integrations.pydantic_ai import TqDurability


def test_a_replay_neither_calls_nor_starts_the_server(tq_app, tmp_path):
    notes, script = tmp_path / "notes", Path(__file__).with_name("mcp_server.py")
    transport = StdioTransport(
        sys.executable, [str(script), str(notes)], env={"FASTMCP_CHECK_FOR_UPDATES": "off"}, keep_alive=False
    )
    agent = Agent(
        scripted(
            [call("lookup", "a", order=1)], [call("lookup", "b", order=2), call("lookup", "c", order=3)]
        ),
        name="support",
        toolsets=[MCPToolset(transport, id="shop", init_timeout=120)],
        capabilities=[TqDurability()],
    )

    @tq.App().task
    async def answer():
        output = (await agent.run("hi")).output
        await tq.current().asleep("pause", "1s")
        return output

    assert tq_app.finish(answer.send()) == "order 2 order 3"
    assert sorted(notes.read_text().splitlines()) == ["lookup 1", "lookup 2", "lookup 3", "start"]
