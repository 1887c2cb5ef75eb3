"""A chat service with one task per conversation.

Run `tq-worker examples.agent.chat:app` and `uvicorn examples.agent.chat:api`, with the same AGENT_DIRECTORY.
"""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated

from fastapi import Body, FastAPI, Header, HTTPException
from fastapi.responses import StreamingResponse
from pydantic_ai import Agent
from pydantic_ai.messages import ModelMessagesTypeAdapter

import tq
from examples.agent import fakes
from tq.integrations.pydantic_ai import TqDurability

TURNS_MAX = 10
"""A turn has several steps, so the task continues as new sooner than one that only replies."""

app = tq.App()
agent = Agent(fakes.chat_model, name="chat", tools=[fakes.lookup], capabilities=[TqDurability(stream=True)])


@dataclass
class Turn:
    """Says where in which task's stream the reply to a message is."""

    task_id: str
    message_id: str


@app.task(unique="{conversation}", timeout="30m")
async def chat(conversation: str) -> None:
    ctx = tq.current()
    saved = await ctx.astep("load", fakes.load_history, conversation)
    history = ModelMessagesTypeAdapter.validate_json(saved)
    for _ in range(TURNS_MAX):
        message = await ctx.areceive("next", {"say": str}, timeout="15m", close=True)
        if message is None:
            break
        await message.areply(Turn(ctx.task_id, message.id))
        await ctx.aemit({"begin": message.id})
        result = await agent.run(message.value, message_history=history, run_id=message.id)
        await ctx.aemit({"end": message.id})
        history = result.all_messages()
    await ctx.astep("save", fakes.save_history, conversation, ModelMessagesTypeAdapter.dump_json(history))
    if message is not None:
        await ctx.acontinue_as_new(conversation)


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    yield
    await app.aclose()


api = FastAPI(lifespan=lifespan)


@api.post("/conversations/{conversation}")
async def say(
    conversation: str,
    text: Annotated[str, Body(embed=True)],
    idempotency_key: Annotated[str, Header(min_length=1, max_length=200)],
) -> StreamingResponse:
    try:
        turn = await chat.s(conversation).aask("say", text, "2m", key=idempotency_key, type=Turn, start=True)
    except (TimeoutError, tq.OutcomeUnknown) as error:
        raise HTTPException(504, "repeat the request with the same Idempotency-Key") from error
    return StreamingResponse(follow(turn), media_type="text/event-stream")


async def follow(turn: Turn) -> AsyncIterator[str]:
    """Yield one turn's text as server-sent events. At each `begin`, the reader discards what it has."""
    is_in_turn = False
    async for item in app.handle(turn.task_id).astream("30m"):
        if item == {"begin": turn.message_id}:
            is_in_turn = True
            yield "event: begin\ndata: null\n\n"
        elif item == {"end": turn.message_id}:
            yield "event: end\ndata: null\n\n"
            return
        elif isinstance(item, tq.Restarted):
            is_in_turn = False
        elif is_in_turn:
            yield f"data: {json.dumps(item)}\n\n"
