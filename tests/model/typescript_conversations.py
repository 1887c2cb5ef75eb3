"""Runs generated conversations between Python callers and a TypeScript worker, and judges them by rule 7.

The conversations of a wave share their faults: a kill, then a deploy, and then a deploy of the good release.
"""

import argparse
import json
import random
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import msgpack

from lab.processes import Process, ProcessFailed, stop_on_signals
from tests.conformance.node import node
from tests.model.conversations import programs
from tests.model.conversations.judge import Record, violations
from tests.model.conversations.programs import CRASH, DEPLOY, GOOD, LANES, REBUILT, SELECTING, Event
from tests.model.real import BROKER_KILL, DRAIN, EFFECT_KILL, KILL, POLL_S, Deployment, Report
from tests.model.real_world import KILL_REQUEST
from tests.support.waiting import DEADLINE_S, wait_until
from tq import App, BrokerUnavailable, Cause, InvalidStatus, NoReply, OutcomeUnknown, Rejected, Retry
from tq.messages.answers import NO_REPLY
from tq.model.task import PARKED_PREFIX

WAVE_CONVERSATIONS = 30
FIRST, DEPLOYED, REPAIRED = PHASES = ("first", "deployed", "repaired")
KILLS = (EFFECT_KILL, KILL, BROKER_KILL)
KILL_SHARE, DEPLOY_SHARE = 0.15, 0.4
"""The fault comes once the tasks have worked on this share of the wave's messages."""
CALLERS_MAX = 4
CALL_TIMEOUT_S = 3 * DEADLINE_S
"""A caller may have to wait through every phase."""


def conversation_of(seed):
    """Keep the first deploy. `waitForSignal` stands for `select`, and cannot be shared by lanes."""
    conversation = programs.generate(seed)
    releases = [each.release for each in conversation.events if each.kind == DEPLOY]
    first_release = GOOD if conversation.style == LANES else conversation.first_release
    deploy = Event(0, DEPLOY, releases[0] if releases else REBUILT)
    return conversation._replace(first_release=first_release, events=(deploy,))


def plan_of(conversation):
    """What `session.mjs` needs to know."""
    releases = conversation.first_release, conversation.events[0].release, GOOD
    return {
        "waits": ["next 0", "next 1"] if conversation.style == LANES else ["say"],
        "spawns": conversation.style == programs.SPAWNING,
        "closes": conversation.closes,
        "round_messages": conversation.round_messages,
        "idle_ms": programs.IDLE_MS,
        "releases": {
            phase: {
                "can_answer": release != SELECTING,
                "has_bug": release == programs.BUGGY,
                "rejects": release == programs.CONTRARY,
                "has_extra_step": release == programs.EXTENDED,
            }
            for phase, release in zip(PHASES, releases, strict=True)
        },
    }


class SessionWorkers:
    """phase: the release of the next worker. address: the broker's, once a worker has started."""

    processes = 1

    def __init__(self, directory, client, stack):
        self._directory, self.phase, self.address = directory, FIRST, None

    def start(self, name, address, env):
        self.address = address
        env = env | {"MODEL_PHASE": self.phase, "MODEL_KILL_REQUEST": str(self._directory / KILL_REQUEST)}
        command = [node(), str(Path(__file__).parent / "conversations" / "session.mjs")]
        return Process(command, log_path=self._directory / f"{name}.log", env=env)


def declare(app, on_exhausted):
    retry = Retry("fixed", base=0.002)

    @app.external(name=f"session {on_exhausted}", unique="{seed}", max_retries=2, retry=retry)
    def session(seed, plan, handled): ...

    return session


class Execution:
    """One conversation: its callers, its operator, and the record for the judge."""

    def __init__(self, seed, deployment, sessions, pool):
        self.conversation, self.record = conversation_of(seed), Record()
        self.letters = [letter for caller in self.conversation.callers for letter in caller]
        self._client, self._path = deployment.client, deployment.directory / f"{seed}.jsonl"
        self._signature = sessions[self.conversation.parks].s(seed, plan_of(self.conversation), [])
        self._completed, self._rewinds = set(), Counter()
        self._callers = [pool.submit(self._call, letters) for letters in self.conversation.callers]

    def events(self, kind):
        lines = self._path.read_text().split("\n")[:-1] if self._path.exists() else []
        return [(task_id, *rest) for task_id, each, *rest in map(json.loads, lines) if each == kind]

    def have_callers_ended(self):
        return all(each.done() for each in self._callers)

    def stopped_tasks(self):
        task_ids = {task_id for task_id, _ in self.events("run")} - self._completed
        tasks = {task_id: self._client.get_task(task_id) for task_id in task_ids}
        self._completed.update(task_id for task_id, task in tasks.items() if task.succeeded)
        failed = [task_id for task_id, task in tasks.items() if task.status == "dead_letter"]
        self.record.has_failed |= bool(failed)
        return failed + [each for each, task in tasks.items() if task.state_reason.startswith(PARKED_PREFIX)]

    def operate(self):
        """Retry the stopped tasks, and return whether there were any.

        A task that the good release has parked has the steps of a bad one, so it repeats its round.
        """
        stopped = self.stopped_tasks()
        parkings = Counter(task_id for task_id, phase, _ in self.events("parked") if phase == REPAIRED)
        for task_id in stopped:
            from_step = "start" if parkings[task_id] > self._rewinds[task_id] else ""
            with suppress(InvalidStatus):  # it has resumed by itself, or another task holds its key
                self._client.retry_task(task_id, from_step=from_step)
                self._rewinds[task_id] = parkings[task_id] if from_step else self._rewinds[task_id]
                self.record.events["retry from a step" if from_step else "retry"] += 1
        return bool(stopped)

    def _call(self, letters):
        for letter in letters:
            time.sleep(letter.pause_ms / 1000)
            value = [letter.token, [] if letter.is_bad else letter.script]
            if letter.is_bad and self.conversation.first_release == SELECTING:
                continue  # that release checks no type
            if letter.is_asked:
                self._ask(letter, value)
            else:
                handle = self._signature.signal("say", value, timeout=CALL_TIMEOUT_S, start=True)
                self.record.accepted[handle.id, letter.token] = letter.token

    def _ask(self, letter, value):
        timeout_s = letter.patience_ms / 1000 if letter.patience_ms else CALL_TIMEOUT_S
        try:
            outcome = self._signature.ask("say", value, timeout_s, key=letter.token, start=True)
        except (Rejected, NoReply, TimeoutError) as error:
            outcome = error
        except InvalidStatus, OutcomeUnknown, BrokerUnavailable:
            if letter.patience_ms:  # no task could take it in time
                return
            raise
        self.record.outcomes[letter.token] = [outcome]

    def read_record(self):
        """Call once the tasks have ended, or are stuck."""
        record = self.record
        record.tasks = {task_id: self._client.get_task(task_id) for task_id, _ in self.events("run")}
        record.parkings = self.events("parked")
        record.work = Counter(self.events("work"))
        record.has_ended = self.have_callers_ended() and all(each.succeeded for each in record.tasks.values())
        if not record.has_ended:
            return record
        for caller in self._callers:
            caller.result()
        for task_id, task in record.tasks.items():
            record.results[task_id] = msgpack.unpackb(task.result)
            record.events[CRASH] += sum(
                each.cause in (Cause.CRASH, Cause.LEASE_LOST) for each in task.attempts
            )
            for letter in self.letters:
                if letter.is_asked:
                    self._ask_again(task_id, letter.token)
        record.tasks = {task_id: Ending(task.state_reason) for task_id, task in record.tasks.items()}
        return record

    def _ask_again(self, task_id, token):
        """A finished task refuses a key that it does not know, so this finds the tasks that accepted one."""
        with suppress(InvalidStatus):
            answer = self._client.answers.ask(task_id, "say", timeout=DEADLINE_S, key=token)
            self.record.accepted[task_id, token] = token
            self.record.decisions[task_id, token] = [None if answer.state == NO_REPLY else answer]

    def violation(self):
        record = self.read_record()
        lost = sorted(set(record.outcomes) - set(record.accepted.values()))
        return next(violations(self.conversation, record), lost and f"no task knows the accepted {lost}")


class Ending(NamedTuple):
    """What the judge reads of a task."""

    reason: str


def run_wave(directory, seeds, kill):
    """The seeds fix the conversations and the faults, but not the timing."""
    rng = random.Random(seeds[0])
    with ExitStack() as stack:
        pool = ThreadPoolExecutor(CALLERS_MAX * len(seeds))
        stack.callback(pool.shutdown, wait=False)
        deployment = Deployment(directory, stack, SessionWorkers)
        wait_until(deployment.repair, what="the worker", every=POLL_S)
        app = App(deployment.workers.address)
        stack.callback(app.close)
        sessions = {True: declare(app, "park"), False: declare(app, "dead_letter")}
        executions = [Execution(seed, deployment, sessions, pool) for seed in seeds]

        def wait_for(condition):
            with suppress(ProcessFailed):  # the judge reports the conversations that are stuck
                wait_until(lambda: deployment.repair() and condition(), every=POLL_S)

        def has_worked(share):
            done = sum(len(each.events("work")) for each in executions)
            is_over = all(each.have_callers_ended() for each in executions)
            return is_over or done >= share * sum(len(each.letters) for each in executions)

        def deploy(phase):
            deployment.workers.phase = phase
            deployment.inject(DRAIN, rng)

        def has_ended():
            have_callers_ended = all(each.have_callers_ended() for each in executions)
            is_idle = deployment.is_idle()
            return not sum(each.operate() for each in executions) and have_callers_ended and is_idle

        wait_for(lambda: has_worked(KILL_SHARE))
        deployment.inject(kill, rng)
        wait_for(lambda: has_worked(DEPLOY_SHARE))
        deploy(DEPLOYED)
        wait_for(lambda: all(each.have_callers_ended() or each.stopped_tasks() for each in executions))
        deploy(REPAIRED)
        wait_for(has_ended)
        deployment.stop_workers()
        return _judge_all(executions, deployment.counts)


def _judge_all(executions, counts):
    findings = []
    for execution in executions:
        conversation, record = execution.conversation, execution.record
        record.events[CRASH] += 1  # the broker lists only the latest attempts
        if violation := execution.violation():
            findings.append(f"seed {conversation.seed}: {violation}\n  {conversation}")
        outcomes = [each for asks in record.outcomes.values() for each in asks]
        counts.update(type(each).__name__.replace("list", "reply") for each in outcomes)
        counts.update({name: times for name, times in record.events.items() if name != CRASH})
        counts["parkings"] += len(record.parkings)
        counts["conversations with a second task"] += len(record.tasks) > 1
    return Report(findings, +counts)


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.model.typescript_conversations", description=__doc__
    )
    parser.add_argument("--programs", type=int, default=300)
    parser.add_argument("--first", type=int, default=0, help="the seed of the first conversation")
    options = parser.parse_args()
    seeds, has_failed = range(options.first, options.first + options.programs), False
    for at in range(0, len(seeds), WAVE_CONVERSATIONS):
        wave = seeds[at : at + WAVE_CONVERSATIONS]
        kill = KILLS[wave[0] // WAVE_CONVERSATIONS % len(KILLS)]
        with stop_on_signals(), tempfile.TemporaryDirectory(prefix="tq-model-") as directory:
            findings, counts = run_wave(Path(directory), wave, kill)
        print(
            *findings,
            f"from seed {wave[0]}: {len(findings)} violations, {dict(counts)}",
            sep="\n",
            flush=True,
        )
        has_failed |= bool(findings)
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
