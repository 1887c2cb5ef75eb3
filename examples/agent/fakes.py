"""Stand-ins for a model provider, a shop, an inbox and a database. Their records are in AGENT_DIRECTORY."""

import asyncio
import hashlib
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path

from pydantic_ai.messages import ModelMessage, ModelResponse, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

PLAN = ("lookup", "refund")


def record(name: str, line: str) -> None:
    with Path(os.environ["AGENT_DIRECTORY"], name).open("a") as file:
        file.write(f"{line}\n")


def read(name: str) -> list[str]:
    path = Path(os.environ["AGENT_DIRECTORY"], name)
    return path.read_text().split("\n")[:-1] if path.exists() else []


async def respond(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    """Call each tool in turn, and then report their results word by word."""
    turn = sum(isinstance(each, ModelResponse) for each in messages)
    record("calls", f"model request {turn + 1}")
    if turn < len(PLAN):
        yield {0: DeltaToolCall(PLAN[turn], '{"order_id": 7}')}
        return
    results = [
        str(part.content) for each in messages for part in each.parts if isinstance(part, ToolReturnPart)
    ]
    for number, word in enumerate(" ".join(results).split()):
        await asyncio.sleep(0.05)
        yield f" {word}" if number else word


async def converse(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    """Look the order up if the user mentions it. Each reply has the turn's number, from the history."""
    turn = sum(isinstance(part, UserPromptPart) for each in messages for part in each.parts)
    last = messages[-1].parts[-1]
    has_result = isinstance(last, ToolReturnPart)
    record("calls", f"turn {turn} request {2 if has_result else 1}")
    if isinstance(last, UserPromptPart) and "order" in last.content:
        yield {0: DeltaToolCall("lookup", '{"order_id": 7}')}
        return
    yield f"Turn {turn}: "
    yield str(last.content) if isinstance(last, ToolReturnPart) else "How can I help?"


model = FunctionModel(stream_function=respond)
chat_model = FunctionModel(stream_function=converse)


async def lookup(order_id: int) -> str:
    """Find an order."""
    is_first = "lookup" not in read("calls")
    record("calls", "lookup")
    if is_first:
        await asyncio.Event().wait()  # until the example kills the worker
    return f"Order {order_id} arrived broken."


async def refund(order_id: int) -> str:
    """Pay an order back."""
    record("calls", "refund")
    return f"Order {order_id} is refunded."


def post_to_inbox(token: str, call_ids: list[str]) -> None:
    record("inbox", json.dumps([token, call_ids]))


async def load_history(conversation: str) -> bytes:
    versions = read(_history_name(conversation))
    return versions[-1].encode() if versions else b"[]"


async def save_history(conversation: str, history: bytes) -> None:
    record(_history_name(conversation), history.decode())


def _history_name(conversation: str) -> str:
    return f"history-{hashlib.sha256(conversation.encode()).hexdigest()}"
