"""Finds the steps that earlier runs of the task saved for an agent run.

A request's name has its mode and model. A replay
ignores those: it takes the agent run's requests in the order in which they were saved.
"""

import re
from collections import deque
from collections.abc import AsyncIterator, Sequence, Set
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

from pydantic_ai import RunContext

import tq
from tq.app.framework.running import running_task
from tq.integrations.pydantic_ai import runs
from tq.integrations.pydantic_ai.changed_prompts import NumberedRuns, digest_of_prompt, numbered_runs
from tq.integrations.pydantic_ai.given_answers import REPEATED_RUN, GivenAnswer
from tq.messages.workflows import STEP, WAITING

_MODEL_OPERATION = re.compile(r"([a-z_]+?)(_stream)?(\.(?!.* (run|turn) ).*)?")
"""Matches `request_stream.gpt-5`, but not the name of another run's step."""


class SavedRun:
    """Matches one agent run with its saved steps.

    names: those of all saved steps at its level. listed: the tools that its toolsets have now.
    numbered: the runs among which it has its place, if it has no `run_id` from the caller.
    prompt_digest: until its first request has taken it.
    """

    def __init__(self, agent: str, saved: Sequence[str], names: Set[str]) -> None:
        self.agent = agent
        self.listed: set[str] = set()
        self._suffix = runs.current_suffix()
        self._chars_max = runs.name_chars_max()
        self._saved = saved
        self.names = names
        self._model_steps: dict[str, deque[str]] = {}
        requests = self._unreached("request")
        self._has_failed = self._has_failed_after(requests)
        self.answer = GivenAnswer(agent, saved, requests, has_failed=self._has_failed)
        self.numbered: NumberedRuns | None = None
        self.prompt_digest: str | None = None

    @property
    def is_at_own_level(self) -> bool:
        """Whether the code is in the run itself, and not in one of its tools or their hooks."""
        return (runs.current_suffix(), runs.name_chars_max()) == (self._suffix, self._chars_max)

    @property
    def is_in_past_turn(self) -> bool:
        """Whether a replay is in a turn that is over: an earlier run of the task reached the next request."""
        return bool(self._unreached("request"))

    async def on_repeated_run_id(self) -> None:
        """Save that the requests are those of several runs, unless the task has already gone past here."""
        self.answer.on_repeated_run_id()
        step = runs.step_name(f"{self.agent}__{REPEATED_RUN}")
        if step in self.names or not self.is_in_past_turn:
            with tq.current().optional_steps():
                await tq.current().astep(step, lambda: None)

    def resuming(self) -> AbstractContextManager[None]:
        """Let an agent run that had failed continue, although the task caught that and saved later runs."""
        ctx = tq.current()
        steps = running_task(ctx).steps
        is_behind = steps is not None and steps.checker.has_unreplayed_steps
        return ctx.optional_steps() if self._has_failed and is_behind else nullcontext()

    def has_had_second_run(self) -> bool:
        """Whether an earlier attempt reached a model request of the agent's second run without a `run_id`.

        Call it for the first such run.
        """
        ctx, ending = tq.current(), self._suffix + runs.numbered_suffix(2)
        steps = running_task(ctx).steps
        failed = () if steps is None else steps.replay.history.failed_steps
        names = [*self._saved, *(name.removeprefix(ctx.step_prefix) for name in failed)]
        return any(name.startswith(f"{self.agent}__") and name.endswith(ending) for name in names)

    def on_first_response(self, digest: str, saved_digest: str | None) -> None:
        """Check that the run's prompt is that for which the first response was saved.

        Steps from older releases have no digest.
        """
        self.answer.is_whole_run = self.numbered is not None or saved_digest is not None
        if self.numbered is not None and saved_digest not in (None, digest):
            self.numbered.on_changed_prompt()

    def model_step(self, name: str) -> str:
        """Return the step name for the run's next model request.

        name: pydantic-ai's name for it, with the mode and the model.
        """
        if not self.is_at_own_level:
            return runs.step_name(name)
        operation = name.removeprefix(f"{self.agent}__model.").partition(".")[0].removesuffix("_stream")
        if unreached := self._unreached(operation):
            return unreached.popleft()
        step = runs.step_name(name)
        # A shortened name ends in a digest, from which a replay could not remove the mode and the model.
        if step.startswith(name + self._suffix) or step in self.names:
            return step
        return runs.step_name(f"{self.agent}__model.{operation}")

    def _unreached(self, operation: str) -> deque[str]:
        if operation not in self._model_steps:
            self._model_steps[operation] = deque(self._uses_among(self._saved, operation))
        return self._model_steps[operation]

    def _uses_among(self, steps: Sequence[str], operation: str) -> list[str]:
        start = f"{self.agent}__model."
        names = (start + operation + mode + self._suffix for mode in ("", "_stream"))
        shortened = {runs.shorten(name, self._chars_max) for name in names}
        return [name for name in steps if name in shortened or self._operation_of(name, start) == operation]

    def _operation_of(self, name: str, start: str) -> str | None:
        """Return what a step of this run asks of the model, or None for any other step."""
        if not (name.startswith(start) and name.endswith(self._suffix)):
            return None
        parts = _MODEL_OPERATION.fullmatch(name.removeprefix(start).removesuffix(self._suffix))
        return None if parts is None else parts[1]

    def _has_failed_after(self, requests: Sequence[str]) -> bool:
        """Whether one of the run's model or tool steps failed after its last saved request, and is
        retried.
        """
        withdrawn = _withdrawn_after(set(requests)) if requests else []
        return bool(
            self._uses_among(withdrawn, "request")
            or any(self._operation_of(name, f"{self.agent}__model.") for name in withdrawn)
            or self._tools_among(withdrawn, len(requests))
        )

    def called_tools(self, turn: int) -> set[str]:
        """Return the tools that have a saved step in a turn, including any that a shortened name may
        match.
        """
        return self._tools_among(self._saved, turn)

    def _tools_among(self, steps: Sequence[str], turn: int) -> set[str]:
        start, tools = f"{self.agent}__tool:", set()
        for name in steps:
            if name.startswith(start):
                tool = name.removeprefix(start).partition(" ")[0]
                kept = name[: -runs.DIGEST_CHARS] if len(name) == self._chars_max else name
                expected = f"{start}{tool}{self._suffix} turn {turn} "
                if name.startswith(expected) or expected.startswith(kept):
                    tools.add(tool)
        return tools


def _withdrawn_after(requests: Set[str]) -> list[str]:
    """Return the failed steps after these saved requests that a retry of the task runs again."""
    ctx, found = tq.current(), []
    prefix = ctx.step_prefix
    steps = running_task(ctx).steps
    for step in () if steps is None else reversed(steps.replay.saved.values()):
        if step.kind == STEP and step.name.startswith(prefix):
            name = step.name.removeprefix(prefix)
            if step.state == WAITING and not step.is_cancelled:
                found.append(name)
            elif name in requests:
                break
    return found


SAVED_RUN: ContextVar[SavedRun | None] = ContextVar("tq_saved_agent_run", default=None)
"""The saved state of the innermost agent run."""
_RUNS: WeakKeyDictionary[object, dict[tuple[str, str, str], SavedRun]] = WeakKeyDictionary()
_NAMES: WeakKeyDictionary[object, dict[str, tuple[list[str], set[str]]]] = WeakKeyDictionary()


@asynccontextmanager
async def saved_run(agent: str, agent_context: RunContext[Any]) -> AsyncIterator[SavedRun]:
    """Enter an agent run. Runs with the same `run_id` share their names, and so go on from each other."""
    outer, run_id = SAVED_RUN.get(), agent_context.run_id or ""
    numbered = numbered_runs(agent)
    with runs.agent_run(agent, run_id):
        run = await _find_run(agent)
        run.prompt_digest = digest_of_prompt(agent_context.prompt)
        if (number := runs.number_of(run_id)) is not None:
            run.numbered = numbered
            if number > 1 or run.has_had_second_run():
                numbered.on_second_run()
        SAVED_RUN.set(run)
        try:
            yield run
        finally:
            SAVED_RUN.set(outer)  # `reset` fails if the garbage collector closes the coroutine


async def _find_run(agent: str) -> SavedRun:
    ctx = tq.current()
    levels, known = _NAMES.setdefault(ctx, {}), _RUNS.setdefault(ctx, {})
    if ctx.step_prefix not in levels:
        saved = await ctx.asaved_steps()
        levels[ctx.step_prefix] = saved, set(saved)
    identity = ctx.step_prefix, agent, runs.current_suffix()
    if identity in known:
        await known[identity].on_repeated_run_id()
    else:
        known[identity] = SavedRun(agent, *levels[ctx.step_prefix])
    return known[identity]
