"""The capability that runs an agent's model requests and tool calls as steps."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

from pydantic import ValidationError
from pydantic_ai import AbstractToolset, AgentRunResult, ModelRetry, RunContext, UserError
from pydantic_ai.agent import AbstractAgent, EventStreamHandler
from pydantic_ai.capabilities import (
    AbstractCapability,
    CombinedCapability,
    HandleDeferredToolCalls,
    WrapRunHandler,
)
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    DurableOperationId,
    EventStreamHandlerId,
    ExternalEventWaiter,
    JournalCallableOperationBackend,
    RoleBasedOperationConfig,
    ToolsetCallToolId,
    conversation_id_from_run_id,
    is_non_retryable,
    model_error_retry_after,
    record_durable_unit,
    replay_scope,
)
from pydantic_ai.messages import ToolCallPart
from pydantic_ai.models import Model
from pydantic_ai.tools import AgentDepsT

import tq
from tq.integrations.pydantic_ai import runs
from tq.integrations.pydantic_ai.approvals import PendingCalls, SignalWaiter
from tq.integrations.pydantic_ai.changed_deps import DepsCheckingToolset
from tq.integrations.pydantic_ai.streaming import emit_text
from tq.integrations.pydantic_ai.tool_calls import CURRENT_CALL, tool_call
from tq.integrations.pydantic_ai.tool_usage import CALL_USAGE, CallUsage, UsageToolset

RETRY_AFTER_SECONDS_MAX = 3_600
"""A provider's longer delay is cut to this."""


class TqDurability(BaseDurabilityCapability[AgentDepsT]):
    """Saves each model request and tool call of an agent that runs in a task. Elsewhere it does nothing.

    stream: emit the model's text as it arrives, for `Handle.stream`.
    models: other models that a run may select, by id.
    event_stream_handler: gets the agent's events. Each event that is not the model's takes a step.
    name: begins the names of the steps. The default is the agent's name.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="tq",
        durable_unit_noun="step",
        durable_container_noun="task",
        codec=JSON_CODEC,
        serialization_failure=lambda error: UserError(f"the result cannot be saved as JSON: {error}"),
        # A replay then connects to no MCP server, and a failed connection is a failed step.
        toolset_lifecycles={
            "function": "enter-always",
            "mcp": "enter-in-durable-unit",
            "dynamic": "enter-never",
        },
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
        control_flow_error_types=(tq.Suspended,),
    )

    def __init__(
        self,
        *,
        stream: bool = False,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[AgentDepsT] | None = None,
        name: str | None = None,
    ) -> None:
        handler = partial(emit_text, event_stream_handler) if stream else event_stream_handler
        super().__init__(models=models, event_stream_handler=handler, name=name)
        self._has_user_handler = event_stream_handler is not None

    @property
    def in_durable_context(self) -> bool:
        return tq.in_task()

    @property
    def has_wrap_run_event_stream(self) -> bool:
        return super().has_wrap_run_event_stream and (self._has_user_handler or tq.in_task())

    def for_agent(self, agent: AbstractAgent[AgentDepsT, Any]) -> AbstractCapability[AgentDepsT]:
        bound = super().for_agent(agent)
        others: list[AbstractCapability[AgentDepsT]] = []
        agent.root_capability.apply(others.append)
        # Only a handler that takes a token has an ordering.
        asking = [
            each for each in others if isinstance(each, HandleDeferredToolCalls) and each.get_ordering()
        ]
        pending = PendingCalls(self.name or agent.name or "", asking)
        return CombinedCapability([pending, bound]) if asking else bound

    def get_wrapper_toolset(self, toolset: AbstractToolset[AgentDepsT]) -> AbstractToolset[AgentDepsT] | None:
        durable = super().get_wrapper_toolset(toolset)
        return UsageToolset(DepsCheckingToolset(durable)) if durable is not None and tq.in_task() else durable

    def get_durable_operation_backend(self) -> JournalCallableOperationBackend[None]:
        return _StepBackend(self.name, self.default_model_id, saves_events=self._has_user_handler)

    def external_event_waiter(self) -> ExternalEventWaiter:
        return SignalWaiter(self.name)

    async def durable_sleep(self, seconds: float) -> None:
        await tq.current().asleep(runs.step_name(f"{self.name}__sleep"), seconds)

    def get_default_run_id(self) -> str | None:
        return runs.new_run_id(self.name) if tq.in_task() else None

    def get_default_conversation_id(self, run_id: str) -> str | None:
        if not tq.in_task():
            return None
        return conversation_id_from_run_id(f"{tq.current().task_id}/{run_id}")  # tasks may share a run_id

    async def get_run_start_time(self, run_id: str) -> datetime | None:
        if not tq.in_task():
            return None
        with runs.agent_run(self.name, run_id):
            return await tq.current().astep(runs.step_name(f"{self.name}__start_time"), datetime.now, UTC)

    async def wrap_run(self, ctx: RunContext[AgentDepsT], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        if not tq.in_task():
            return await super().wrap_run(ctx, handler=handler)
        try:
            with runs.agent_run(self.name, ctx.run_id or ""), tq.current().keep_running(), replay_scope():
                return await super().wrap_run(ctx, handler=handler)
        except Exception as error:
            _classify(error)
            raise

    async def wrap_tool_validate(
        self, ctx: RunContext[AgentDepsT], *, call: ToolCallPart, **rest: Any
    ) -> Any:
        if not tq.in_task():
            return await super().wrap_tool_validate(ctx, call=call, **rest)
        with tool_call(self.name, ctx.run_step, call) as checked:
            try:
                return await super().wrap_tool_validate(ctx, call=call, **rest)
            except (ValidationError, ModelRetry) as error:
                if await checked.reject(error):
                    raise
                return call.args_as_dict()  # only hooks see these, since the outcome is saved

    async def wrap_tool_execute(self, ctx: RunContext[AgentDepsT], *, call: ToolCallPart, **rest: Any) -> Any:
        with tool_call(self.name, ctx.run_step, call) if tq.in_task() else nullcontext():
            return await super().wrap_tool_execute(ctx, call=call, **rest)


class _StepBackend(JournalCallableOperationBackend[None]):
    def __init__(self, agent: str, default_model_id: str | None, *, saves_events: bool) -> None:
        config = RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        super().__init__(agent_name=agent, default_model_id=default_model_id, config=config)
        self._saves_events = saves_events

    def execution_attempt(self) -> int:
        return tq.current().attempt

    async def execute(
        self,
        *,
        operation_id: DurableOperationId,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],
        config: None,
    ) -> object:
        if isinstance(operation_id, EventStreamHandlerId) and not self._saves_events:
            return None  # text is emitted inside the model's step, and no other event is wanted
        is_tool = isinstance(operation_id, ToolsetCallToolId)
        usage = CALL_USAGE.get() if is_tool else None
        operation = _Operation(body, usage)
        if is_tool and (call := CURRENT_CALL.get()) is not None:
            result, used = await call.execute(operation.run)
        else:
            result, used = await tq.current().astep(runs.step_name(name), operation.run)
        if usage is not None and not operation.has_run:
            usage.restore(used)
        record_durable_unit(executed=operation.has_run)  # so that a replay adds no spans or token counts
        return result


@dataclass
class _Operation:
    body: Callable[[], Awaitable[object]]
    usage: CallUsage | None
    has_run: bool = False

    async def run(self) -> list[object]:
        """Return the step's value: the result, and the usage that a tool added."""
        self.has_run = True
        return [await self.body(), self.usage and self.usage.dump()]


def _classify(error: Exception) -> None:
    text = f"{type(error).__name__}: {error}"
    if is_non_retryable(error):
        tq.if_uncaught(error, tq.Fatal(text))
    elif not isinstance(error, tq.Fatal | tq.RetryLater | tq.Snooze):  # a tool's own choice stands
        seconds = model_error_retry_after(error, maximum=RETRY_AFTER_SECONDS_MAX)
        if seconds is not None:
            tq.if_uncaught(error, tq.RetryLater(text, after=max(0, seconds)))
