"""Decides what an agent's error does to its task, and where a retry goes on."""

from collections.abc import Sequence
from typing import Any

from pydantic_ai import ModelHTTPError, RunContext, UnexpectedModelBehavior
from pydantic_ai.durable_exec import is_non_retryable, model_error_retry_after
from pydantic_ai.exceptions import (
    FallbackExceptionGroup,
    ModelAuthenticationError,
    ModelNotFoundError,
    ModelRequestRejectedError,
)
from pydantic_ai.messages import (
    ModelMessage,
    ModelRequest,
    ModelResponse,
    RetryFeedbackPart,
    RetryInfo,
    ToolReturnPart,
)

import tq
from tq.app.framework.running import Misconfigured, marked_outcome
from tq.integrations.pydantic_ai import runs
from tq.integrations.pydantic_ai.saved_runs import SavedRun

RETRY_AFTER_SECONDS_MAX = 3_600
"""The longest retry delay that is taken from a provider."""


class RejectedAnswerError(Exception):
    """The error of the step that decides whether to ask the model again after a rejected answer."""


def classify(error: Exception) -> None:
    text = f"{type(error).__name__}: {error}"
    members = error.exceptions if isinstance(error, FallbackExceptionGroup) else [error]
    if isinstance(error, tq.Fatal | tq.RetryLater):  # a tool's own choice stands
        return
    if is_non_retryable(error):
        tq.if_uncaught(error, tq.Fatal(text))
    elif (seconds := model_error_retry_after(error, maximum=RETRY_AFTER_SECONDS_MAX)) is not None:
        tq.if_uncaught(error, tq.RetryLater(text, after=max(0, seconds)))
    elif all(_is_misconfigured(each) or isinstance(each, ModelRequestRejectedError) for each in members):
        tq.if_uncaught(error, (Misconfigured if any(map(_is_misconfigured, members)) else tq.Fatal)(text))


def _is_misconfigured(error: Exception) -> bool:
    is_unauthorized = isinstance(error, ModelHTTPError) and error.status_code == 401
    return is_unauthorized or isinstance(error, ModelAuthenticationError | ModelNotFoundError)


async def ask_again(run: SavedRun, ctx: RunContext[Any], error: UnexpectedModelBehavior) -> ModelRequest:
    """Raise the error about a model's rejected answer or, in the task's retry, return the next request.

    tq saves a step's failure only if the task handles it. So a run that finds the rejection saved, but no
    failure of the step after it, is a retry.
    """
    task, turn = tq.current(), ctx.run_step
    if marked_outcome(error) is not None:  # it comes from an agent inside a tool, which asks again itself
        raise error
    rejected, decided = (runs.step_name(f"{run.agent}__{each} turn {turn}") for each in ("rejected", "retry"))

    def decide() -> None:
        if rejected not in run.names:
            raise RejectedAnswerError("a retry of the task asks the model again")

    # An earlier run that went past this point had accepted the answer, or handled the error.
    if rejected not in run.names and not await task.apatched(rejected):
        raise error
    try:
        with task.optional_steps():  # a deploy may let the answer pass
            await task.astep(rejected, lambda: None)
            await task.astep(decided, decide)
    except RejectedAnswerError as failure:
        cause: BaseException = error
        while cause.__cause__ is not None:
            cause = cause.__cause__
        cause.__cause__ = failure  # so that tq withdraws the failure if the task raises the error again
    else:
        return _feedback(ctx.messages, str(error.__cause__ or error.message))
    raise error


def _feedback(messages: Sequence[ModelMessage], reason: str) -> ModelRequest:
    """Build the request that tells the model why its last response was rejected.

    It answers the tool calls that have no result. If there are none, it rejects the text.
    """
    answered: set[str] = set()
    for message in reversed(messages):
        if isinstance(message, ModelResponse):
            calls = [each for each in message.tool_calls if each.tool_call_id not in answered]
            break
        answered.update(each.tool_call_id for each in message.parts if isinstance(each, ToolReturnPart))
    if not calls:
        return ModelRequest([RetryFeedbackPart(content=reason, retry=RetryInfo(cause="model_retry"))])
    text = f"This call has no result, because the response was rejected: {reason}"
    return ModelRequest(
        [ToolReturnPart(each.tool_name, text, each.tool_call_id, outcome="failed") for each in calls]
    )
