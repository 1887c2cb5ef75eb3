"""Rule 7, as checks on what a conversation did. It knows nothing of how tq keeps the rule.

1. A message's first answer is final, and every ask with its key gets that answer.
2. A caller gets the answer to its own message, as the script and the task's state give it.
3. A caller gets `NoReply` only if a task has failed, or has ended or continued without answering.
4. No caller waits for ever.
5. A completed task has handled each accepted message once. Without `close`, it reports the others as unread.
6. The work for a message is repeated only by a crash or a retry from a step.
7. A good release parks no task, unless a bad one has saved steps.
"""

from collections import Counter
from dataclasses import dataclass, field

import msgpack

from tests.model.conversations.programs import CONTRARY, CRASH, DEPLOY, EXTENDED, SELECTING
from tq import NoReply, Rejected
from tq.messages.answers import REJECTED


@dataclass
class Record:
    """Messages are identified by their task's id and their own, or by their token.

    accepted: the token of each message. decisions: each time its answer was stored, or None if it was
    dropped.
    outcomes: what the asks of a token returned or raised. work: how often each task did that of a token.
    results: the tokens that each completed task has handled, in order. failed: the tokens whose work has
    failed.
    """

    task_ids: dict = field(default_factory=dict)
    tasks: dict = field(default_factory=dict)
    results: dict = field(default_factory=dict)
    accepted: dict = field(default_factory=dict)
    decisions: dict = field(default_factory=dict)
    outcomes: dict = field(default_factory=dict)
    work: Counter = field(default_factory=Counter)
    failed: set = field(default_factory=set)
    events: Counter = field(default_factory=Counter)
    warnings: Counter = field(default_factory=Counter)
    parkings: list = field(default_factory=list)
    has_ended: bool = False
    has_failed: bool = False


def violations(conversation, record):
    """Yield a text for each way in which the record breaks the rule."""
    letters = {letter.token: letter for caller in conversation.callers for letter in caller}
    releases = {
        conversation.first_release,
        *(each.release for each in conversation.events if each.kind == DEPLOY),
    }
    if not record.has_ended:
        yield f"it does not end; the last parking was {record.parkings[-1:]}"
        return
    if repeated := [
        token
        for token, count in Counter(record.accepted.values()).items()
        if count > 1 or token not in letters
    ]:
        yield f"{repeated} were sent more than once"
        return
    for message, token in record.accepted.items():
        yield from _of_answer(letters[token], message, releases, record)
    for task_id in record.results:
        yield from _of_completed(conversation, task_id, letters, releases, record)
    repeats_max = record.events[CRASH] + record.events["retry from a step"] + record.has_failed
    yield from (
        f"the work of {key[1]} ran {count} times"
        for key, count in record.work.items()
        if count > 1 + repeats_max
    )
    if record.parkings and not releases & {CONTRARY, EXTENDED, SELECTING}:
        yield f"a good release has parked a task: {record.parkings[0]}"


def _of_answer(letter, message, releases, record):
    token, answers = letter.token, [each for each in record.decisions.get(message, ()) if each is not None]
    if len(answers) > letter.is_asked:
        yield f"{token} has {len(answers)} answers"
    for outcome in record.outcomes.get(token, ()):
        if isinstance(outcome, TimeoutError) and letter.patience_ms:
            continue
        if isinstance(outcome, NoReply):
            if answers and not record.has_failed:  # a task that is retried may answer afterwards
                yield f"the caller of {token} got {outcome!r}, although it has an answer"
        elif not answers or _shown(outcome) != _shown(answers[0]):
            yield f"the caller of {token} got {outcome!r} instead of {answers}"
    handled = record.results.get(message[0], ())
    if answers and (problem := _is_wrong(letter, answers[0], handled, releases, record)):
        yield f"the answer {answers[0]} to {token} {problem}"
    is_due = letter.is_asked and token in handled and letter.script != "work" and SELECTING not in releases
    if is_due and not answers:
        yield f"{token} was handled, but has no answer"


def _shown(outcome):
    if isinstance(outcome, Rejected):
        return "rejected", outcome.reason
    if isinstance(outcome, list):
        return "replied", outcome
    return (
        ("rejected", outcome.reason)
        if outcome.state == REJECTED
        else ("replied", msgpack.unpackb(outcome.value))
    )


def _is_wrong(letter, answer, handled, releases, record):
    kind, value = _shown(answer)
    if letter.is_bad:
        return "" if kind == "rejected" and "does not fit" in value else "should name the wrong type"
    if (value if kind == "rejected" else value[0]) != letter.token:
        return "belongs to another message"
    if (kind == "replied") != ("reply" in letter.script) and CONTRARY not in releases:
        return "is not the first of its script"
    has_kept_order = letter.token in handled and not (record.events["retry from a step"] or record.has_failed)
    if kind == "replied" and has_kept_order and value[1] != handled.index(letter.token) + 1:
        return f"contradicts the task's final state {handled}"
    return ""


def _of_completed(conversation, task_id, letters, releases, record):
    handled = record.results[task_id]
    accepted = [token for (each, _), token in record.accepted.items() if each == task_id]
    if len(set(handled)) < len(handled) or not set(handled) <= set(accepted):
        yield f"a task has handled {handled} of {accepted}"
    if lost := [token for token in accepted if token not in handled and not letters[token].is_bad]:
        if conversation.closes and SELECTING not in releases:
            yield f"a task has closed and lost {lost}"
        elif "unread" not in record.tasks[task_id].reason:
            yield f"a task has completed without reporting {lost}"
