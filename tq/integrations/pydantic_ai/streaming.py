"""Emits a model's text to the task's stream."""

from collections.abc import AsyncIterable, AsyncIterator, Sequence
from typing import Any
from weakref import WeakSet

from pydantic_ai import RunContext
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.messages import (
    AgentStreamEvent,
    ModelMessage,
    ModelRequest,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    RetryFeedbackPart,
    TextPart,
    TextPartDelta,
)

import tq

_WARNED: WeakSet[object] = WeakSet()


async def emit_text(
    handler: EventStreamHandler[Any] | None, ctx: RunContext[Any], events: AsyncIterable[AgentStreamEvent]
) -> None:
    """An event stream handler, which passes the events on to the user's `handler`."""

    async def emitting() -> AsyncIterator[AgentStreamEvent]:
        async for event in events:
            if (text := _new_text(event)) and tq.in_task():
                await tq.current().aemit(text)
            yield event

    if tq.in_task() and _ends_with_rejected_text(ctx.messages):
        tq.current().logger.warning(
            "rejected_text_streamed",
            "the model's text was rejected after it was streamed, so readers get it before the next answer;"
            " show the task's result at the end, or turn off stream=True and emit the validated output",
        )
    stream = emitting()
    if handler is not None:
        await handler(ctx, stream)
    async for _ in stream:
        pass


def warn_of_buffering() -> None:
    """Warn that a streamed response is buffered, because no handler reads it inside its step.

    It warns once in a run of the task.
    """
    if (task := tq.current()) not in _WARNED:
        _WARNED.add(task)
        task.logger.warning(
            "agent_stream_buffered",
            "in a task, run_stream and its relatives get each response only once it is complete and saved; to"
            " pass the text on as it arrives, use TqDurability(stream=True) and read handle.stream()",
        )


def _new_text(event: AgentStreamEvent) -> str:
    match event:
        case (
            PartStartEvent(part=TextPart(content=text))
            | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
        ):
            return text
    return ""


def _ends_with_rejected_text(messages: Sequence[ModelMessage]) -> bool:
    match messages:
        case [*_, ModelResponse(text=text), ModelRequest(parts=parts)] if text:
            return any(isinstance(part, RetryFeedbackPart) for part in parts)
    return False
