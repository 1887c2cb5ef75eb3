"""People who use the agent during the campaign, and the rules that judge their conversations."""

import json
import random
import threading
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import tq
from tests.faults.app.agent_task import register
from tests.faults.app.deployment import TASK_KEY
from tq.client.tls import client_context
from tq.integrations.pydantic_ai import resolve

USERS = 2
POLL_SECONDS = 0.1
READ_SECONDS = 5
DENIAL = "denied"
RESUMED = "agent runs that resumed an interrupted call"
STAGES = {"model 0": 0, "stock": 1, "price": 1, "model 1": 2, "ask": 3, "refund": 4, "model 2": 5}
"""A call begins only once the results of all earlier stages are saved."""


@dataclass
class Conversation:
    ledger: Path
    is_approved: bool
    streamed: str | None = None
    answer: str | None = None
    error: str = "it has not ended"

    def read_calls(self):
        lines = self.ledger.read_text().split("\n")[:-1] if self.ledger.exists() else []
        return [json.loads(line) for line in lines]


def find_violations(conversation):
    calls = conversation.read_calls()
    if conversation.answer is None:
        yield f"there is no answer: {conversation.error}"
        return
    for number, call in enumerate(calls):
        for earlier in calls[:number]:
            is_repeated = (earlier["call"], earlier["attempt"]) == (call["call"], call["attempt"])
            was_used = STAGES[earlier["call"]] > STAGES[call["call"]] and earlier["attempt"] < call["attempt"]
            if is_repeated or was_used:
                yield f"{call['call']} ran again in attempt {call['attempt']}, after {earlier['call']}"
                break
    last = {call["call"]: call["value"] for call in sorted(calls, key=lambda call: call["attempt"])}
    if ("refund" in last) != conversation.is_approved:
        yield "the refund does not match the decision"
    if len({call["value"][0] for call in calls if call["call"] == "ask"}) != 1:
        yield "the approval did not have exactly one token"
    expected = " ".join(last.get(name, DENIAL) for name in ("stock", "price", "refund", "model 2"))
    if not conversation.streamed == conversation.answer == expected:
        yield f"the stream is {conversation.streamed!r} and the answer {conversation.answer!r}: {expected=}"


class AgentUsers:
    """Each starts a conversation, decides its refund, reads its stream, and starts the next."""

    def __init__(self, deployment, access, rng):
        self._directory = deployment.directory / "agent"
        self._directory.mkdir()
        self._gate = deployment.cluster.gates.streams
        self._app = tq.App(
            access.address,
            api_key=access.web_key,
            tls=client_context(deployment.cluster.ca_path),
            encryption=tq.Encryption(keys={"k1": bytes.fromhex(TASK_KEY)}),
            send_timeout=READ_SECONDS,
        )
        self._task, self._conversations, self._numbers = register(self._app), [], count()
        self._leaving, self._closed = threading.Event(), threading.Event()
        self._threads = [
            threading.Thread(target=self._use, args=(random.Random(rng.random()),)) for _ in range(USERS)
        ]
        for thread in self._threads:
            thread.start()

    def finish(self, seconds):
        self._leaving.set()
        for thread in self._threads:
            thread.join(seconds / USERS)

    def close(self):
        self._leaving.set()
        self._closed.set()
        for thread in self._threads:
            thread.join()
        self._app.close()

    def judge(self):
        return [
            f"agent {each.ledger.name}: {text}"
            for each in self._conversations
            for text in find_violations(each)
        ]

    def count_evidence(self):
        ended = [each for each in self._conversations if each.answer is not None]
        counts = [Counter(call["call"] for call in each.read_calls()) for each in ended]
        return {
            "agent runs with an approved refund": sum(each.is_approved for each in ended),
            "agent runs with a denied refund": sum(not each.is_approved for each in ended),
            RESUMED: sum(max(each.values()) > 1 for each in counts),
        }

    def _use(self, rng):
        while not self._leaving.is_set():
            conversation = Conversation(self._directory / f"{next(self._numbers)}.jsonl", rng.random() < 0.6)
            self._conversations.append(conversation)
            try:
                with self._gate.enter():
                    self._converse(conversation)
            except (tq.TqError, TimeoutError) as error:
                conversation.error = repr(error)

    def _converse(self, conversation):
        task = self._task.options(unique_key=conversation.ledger.name, unique_ttl="1h")
        handle = self._persist(lambda: task.send(str(conversation.ledger)))

        def decide():
            if not (asked := [call for call in conversation.read_calls() if call["call"] == "ask"]):
                return handle.info().has_ended
            token, call_id = asked[0]["value"]
            decision = conversation.is_approved or {"kind": "tool-denied", "message": DENIAL}
            with suppress(tq.InvalidStatus):  # an earlier try has arrived
                resolve(self._app, token, {"approvals": {call_id: decision}})
            return True

        def read():
            conversation.streamed = ""
            for chunk in handle.stream(READ_SECONDS):
                conversation.streamed = (
                    "" if isinstance(chunk, tq.Restarted) else conversation.streamed + chunk
                )
            return handle.result(READ_SECONDS)

        self._persist(decide)
        conversation.answer = self._persist(read)

    def _persist(self, action):
        """Repeat an action through the faults, until it returns something."""
        while not self._closed.is_set():
            with suppress(TimeoutError, tq.BrokerUnavailable, tq.OutcomeUnknown, tq.NotLeader, tq.QueueFull):
                if value := action():
                    return value
            self._closed.wait(POLL_SECONDS)
        raise TimeoutError("the campaign has ended")
