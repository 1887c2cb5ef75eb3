"""Parks a task if a deploy would change an answer that the task has already used.

Output types and validators run again in every replay. New ones may reject the saved answer and ask the model
again, or accept a draft that had been rejected. Either shows as another number of requests. That is harmless
until the task saves a step or wait after the agent's run, since the task may have acted on the answer there.

A run may therefore end with fewer requests than are saved, as after too many invalid answers and a looser
validator. It then saves how many it took, in the name of an *end marker*, and later runs are held to that.
"""

import re
from collections.abc import Sequence

import tq
from tq.app.framework.running import running_task
from tq.integrations.pydantic_ai import runs
from tq.messages.workflows import STEP

REPEATED_RUN = "repeated_run"
"""The name of the step which records that a later agent run has the same `run_id`."""


class GivenAnswer:
    """Detects that a replay would change the answer that an agent run has already given.

    It compares the run's model requests with the saved ones. Create and use it inside that run.
    """

    def __init__(
        self, agent: str, saved: Sequence[str], requests: Sequence[str], *, has_failed: bool
    ) -> None:
        """Read the run's history.

        saved: the names of all saved steps at its level, oldest first. requests: those of its requests.
        has_failed: it gave no answer, so a retry makes further requests with or without a deploy.
        """
        self._has_failed = has_failed
        self._agent = agent
        self._saved = saved
        self._taken = 0
        self._expected = len(requests)
        self._end_markers = 0
        self._last_index = -1
        """The index in `saved` of the run's last request or end marker."""
        self._is_judged = bool(requests) and runs.step_name(f"{agent}__{REPEATED_RUN}") not in saved
        self.is_whole_run = False
        """Whether the saved requests are known to be those of one run. Old steps do not say."""
        if self._is_judged:
            self._read_history(set(requests))

    def on_repeated_run_id(self) -> None:
        """Note that another run has this `run_id`.

        Runs that share a `run_id` share their requests, so the saved number is not that of one run.
        """
        self._is_judged = False

    async def before_request(self) -> None:
        self._taken += 1
        if self._is_judged and self._taken == self._expected + 1 and not self._has_failed:
            await self._park_if_used("asks the model again after its saved answer")

    async def after_answer(self) -> None:
        if not self._is_judged or self._taken == self._expected:
            return
        if self._taken < self._expected and not self.is_whole_run:
            return
        if self._taken < self._expected and not self._has_ended_with_rejection():
            await self._park_if_used(f"takes answer {self._taken} of the {self._expected} that it saved")
        if self._taken < self._expected or self._end_markers:
            marker = self._end_marker(self._end_markers + 1, self._taken)
            with tq.current().optional_steps():
                await tq.current().astep(marker, lambda: None)

    def _read_history(self, requests: set[str]) -> None:
        marker = re.compile(rf"{re.escape(self._agent)}__end\.(\d+)\.(\d+)")
        count = self._expected
        for index, name in enumerate(self._saved):
            if name in requests:
                self._last_index, self._expected = index, count
            elif (parts := marker.match(name)) and name == self._end_marker(int(parts[1]), int(parts[2])):
                self._last_index, self._expected = index, int(parts[2])
                self._end_markers += 1

    def _end_marker(self, number: int, requests: int) -> str:
        return runs.step_name(f"{self._agent}__end.{number}.{requests}")

    def _has_ended_with_rejection(self) -> bool:
        """Whether the last saved answer failed the task. Old histories have no end marker after that."""
        rejected, retried = (
            runs.step_name(f"{self._agent}__{each} turn {self._expected}") for each in ("rejected", "retry")
        )
        return not self._end_markers and rejected in self._saved and retried not in self._saved

    async def _park_if_used(self, change: str) -> None:
        ctx = tq.current()
        later = {ctx.step_prefix + name for name in self._later_names()}
        steps = running_task(ctx).steps
        if steps is not None and steps.checker.may_contradict(later):
            name, text = runs.step_name(f"{self._agent}__answer"), f"the agent {self._agent!r} {change}"
            await steps.aperform(STEP, name, steps.checker.check_agent_output, later, text)

    def _later_names(self) -> list[str]:
        """Return the names of the task's steps that were saved after this agent run's last request.

        The run's own steps, such as its last turn's tools, are left out.
        """
        later = self._saved[self._last_index + 1 :]
        own, start = f"{self._agent}__", f"{self._agent}__model.request"
        next_run = next((index for index, name in enumerate(later) if name.startswith(start)), len(later))
        return [name for index, name in enumerate(later) if index >= next_run or not name.startswith(own)]
