"""Callers who ask and signal durable sessions during the campaign, and the rules that judge their messages.

A restore needs no allowance. Callers wait outside the period that it loses, so every accepted message and
every answer is older than that period. A signal that was handled in it is handled again at the same position.
"""

import json
import random
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import count

import tq
from lab.processes import wait_until
from tests.faults.app.session_task import IDLE_SECONDS, MESSAGES_PER_ROUND, declare
from tq.errors import Outcome

USERS = 2
BURST_MAX = 5
ASK_SECONDS = 20
"""Longer than most faults, since a repeated ask would deliver a lost message again, and so hide the loss."""
POLL_SECONDS = 0.2


@dataclass
class Call:
    """One message, whose text is unique and is also its key. A session rejects a text that ends in "?".

    accepted_by: the task that has accepted a plain signal.
    answers: that of the ask, and that of a second ask with the same key. Each has `is_rejection` added.
    """

    text: str
    is_asked: bool
    accepted_by: str | None = None
    answers: tuple[dict, ...] = ()
    error: str = ""


def find_violations(calls, ledger):
    """A step that was interrupted runs again, so the ledger may repeat a message, but only at its position.

    A repeated ask may reach a later task, which knows no earlier key, so each task is judged by itself.
    """
    handlings, texts = defaultdict(list), defaultdict(set)
    for each in ledger:
        handlings[each["task_id"], each["text"]].append(each)
        texts[each["task_id"], each["position"]].add(each["text"])
    for (task_id, text), found in handlings.items():
        if len({each["position"] for each in found}) > 1:
            yield f"task {task_id} has handled {text!r} twice"
    for (task_id, position), found in texts.items():
        if len(found) > 1:
            yield f"task {task_id} has lost one of {sorted(found)}, which were both its message {position}"
    for call in calls:
        if call.error:
            yield f"{call.text!r} has failed: {call.error}"
        elif call.is_asked:
            yield from _check_answers(call, handlings)
        elif call.accepted_by and (call.accepted_by, call.text) not in handlings:
            yield f"task {call.accepted_by} has accepted {call.text!r}, and lost it"


def _check_answers(call, handlings):
    if not call.answers:
        yield f"{call.text!r} has no answer"
        return
    first = call.answers[0]
    found = handlings.get((first["task_id"], call.text), [])
    is_own = first["receipt"] in [each["receipt"] for each in found]
    if not is_own or first["is_rejection"] != call.text.endswith("?"):
        yield f"{call.text!r} has got an answer that is not its own: {first}"
    elif any(each["attempt"] > first["attempt"] for each in found):
        yield f"{call.text!r} was handled again after its step was saved"
    if any(each != first for each in call.answers):
        yield f"the answer to {call.text!r} has changed: {call.answers}"


class SessionUsers:
    """Each sends a burst of concurrent messages, and the next at about the time when its session closes."""

    def __init__(self, app, directory, gate, rng):
        self._app, self._task, self._gate = app, declare(app), gate
        self._ledger = directory / "session-ledger.jsonl"
        self._ledger.touch()
        self._calls = []
        self._leaving, self._closed = threading.Event(), threading.Event()
        self._threads = [
            threading.Thread(target=self._use, args=(f"user-{number}", random.Random(rng.random())))
            for number in range(USERS)
        ]
        for thread in self._threads:
            thread.start()

    def finish(self, seconds):
        self._leaving.set()
        wait_until(
            lambda: not any(thread.is_alive() for thread in self._threads),
            seconds,
            what=lambda: "a session has not answered",
            every=POLL_SECONDS,
        )

    def close(self):
        self._leaving.set()
        self._closed.set()
        for thread in self._threads:
            thread.join()

    def judge(self):
        """Call once the sessions have ended. This also saves the calls beside the ledger."""
        calls = list(self._calls)
        lines = (f"{json.dumps(asdict(call))}\n" for call in calls)
        self._ledger.with_name("session-calls.jsonl").write_text("".join(lines))
        return [f"sessions: {text}" for text in find_violations(calls, self._read_ledger())]

    def count_evidence(self):
        calls = list(self._calls)
        answers = [call.answers[0] for call in calls if call.answers]
        return {
            "asks with a reply": sum(not each["is_rejection"] for each in answers),
            "asks that were rejected": sum(each["is_rejection"] for each in answers),
            "asks answered after continue_as_new": sum(
                each["position"] >= MESSAGES_PER_ROUND for each in answers
            ),
            "asks answered after a warm wait": sum(each["was_warm"] for each in answers),
            "signals that a session accepted": sum(call.accepted_by is not None for call in calls),
            "sessions that followed an idle one": max(0, len({each["task_id"] for each in answers}) - USERS),
        }

    def _read_ledger(self):
        return [json.loads(line) for line in self._ledger.read_text().split("\n")[:-1]]

    def _use(self, user, rng):
        session, numbers = self._task.s(user, str(self._ledger)), count()
        with ThreadPoolExecutor(BURST_MAX) as callers:
            while not self._leaving.is_set():
                burst = [
                    Call(f"{user} {next(numbers)}{rng.choice('...?')}", is_asked=rng.random() < 0.75)
                    for _ in range(rng.randint(1, BURST_MAX))
                ]
                with self._gate.enter():
                    self._calls += burst
                    list(callers.map(lambda call: self._send(session, call), burst))
                self._leaving.wait(IDLE_SECONDS * rng.uniform(0.7, 1.4))

    def _send(self, session, call):
        try:
            if call.is_asked:
                call.answers = (self._ask(session, call.text, key=call.text),)
                answerer = self._app.handle(call.answers[0]["task_id"])
                call.answers += (self._ask(answerer, f"{call.text} again", key=call.text),)
            else:
                self._signal(session, call)
        except Exception as error:  # noqa: BLE001  the judge reports it
            call.error = repr(error)

    def _signal(self, session, call):
        """A signal has no key, so it is sent only once. If that fails, it may or may not have arrived."""
        try:
            call.accepted_by = session.signal("say", call.text, ASK_SECONDS, start=True).id
        except (tq.TqError, TimeoutError) as error:
            if not _is_passing(error):
                raise

    def _ask(self, target, text, key):
        starting = {"start": True} if isinstance(target, tq.Signature) else {}
        while True:
            try:
                return target.ask("say", text, ASK_SECONDS, key=key, **starting) | {"is_rejection": False}
            except tq.Rejected as rejection:
                with suppress(json.JSONDecodeError):
                    return json.loads(rejection.reason) | {"is_rejection": True}
                raise
            except (tq.TqError, TimeoutError) as error:
                if not _is_passing(error) or self._closed.wait(POLL_SECONDS):
                    raise


def _is_passing(error):
    """Whether a fault explains the error. A session answers every message, so none explains NoReply."""
    if isinstance(error, tq.InvalidStatus):
        return "no other task could start" in error.text  # no worker was there to end a closed session
    if isinstance(error, tq.NoReply):
        return False
    return isinstance(error, TimeoutError) or error.outcome is not Outcome.REJECTED
