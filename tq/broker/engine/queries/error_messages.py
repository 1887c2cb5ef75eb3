"""Tells apart the messages within a group of dead letters.

A message has two fingerprints. The coarse one ignores every number but a status code. The fine one also keeps
short numbers, and is shown only if such numbers take few values that repeat, which ids do not.
"""

import re
from hashlib import blake2b
from itertools import takewhile

from tq.messages import GroupMessage

MESSAGE_CHARS_MAX = 2_000
SHOWN_CHARS_MAX = 300
MESSAGES_MAX, MESSAGES_SHOWN_MAX = 20, 5
"""The messages that are counted for each group, and those that are reported."""
_DIGEST_BYTES = 4

NUMBERS = re.compile(
    r"[0-9a-fA-F]{8}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{12}"
    r"|(?<=[\s=(#])(?=\w*[0-9])(?=\w*[A-Za-z])\w{8,}"
    r"|0[xX][0-9a-fA-F]+|\b[0-9a-fA-F]*[0-9][0-9a-fA-F]{5,}\b|[0-9]+(?:[.,:][0-9]+)*"
)
_CODES = re.compile(
    r"(?i:http(?:/[0-9.]{1,3})?|status|code|errno|error|exit|signal)\W{0,3}([0-9]{1,4})(?![\w.-]\w)\b"
    r"|\b([45][0-9]{2}) [A-Z][a-z]"
)
_SHORT_NUMBER = re.compile(r"[0-9]{1,4}")
_STACK_STARTS = ("Traceback (most recent", "+ Exception Group Traceback", 'File "', "at ")


def message_of(error: str) -> str:
    """Return an error's message on one line, without its stack."""
    lines = error.strip().splitlines()
    if lines and lines[0].startswith("Traceback"):
        lines = [*takewhile(lambda line: not line.startswith(" "), reversed(lines[1:]))][::-1]
    lines = [*lines[:1], *takewhile(lambda line: not line.lstrip().startswith(_STACK_STARTS), lines[1:])]
    return _cut_middle(" ".join(filter(None, map(str.strip, lines))), MESSAGE_CHARS_MAX)


def shown(message: str) -> str:
    return _cut_middle(message, SHOWN_CHARS_MAX)


def _cut_middle(text: str, chars_max: int) -> str:
    tail = chars_max // 3
    return text if len(text) <= chars_max else f"{text[: chars_max - tail - 1]}…{text[-tail:]}"


def fingerprints_of(message: str) -> str:
    """Return a message's two fingerprints, joined: one that ignores numbers, and one that keeps short
    ones.
    """
    coarse = f"{NUMBERS.sub('#', message)}{_CODES.findall(message)}"
    fine = str(list(filter(_SHORT_NUMBER.fullmatch, NUMBERS.findall(message))))
    return "".join(blake2b(text.encode(), digest_size=_DIGEST_BYTES).hexdigest() for text in (coarse, fine))


def coarse_part(fingerprint: str) -> str:
    return fingerprint[: -2 * _DIGEST_BYTES]


class MessageCounts:
    """Counts the distinct error messages within one group of dead letters."""

    def __init__(self) -> None:
        self._coarse: dict[str, GroupMessage] = {}
        self._fine: dict[str, dict[str, GroupMessage]] = {}

    def add(self, fingerprint: str, text: str) -> None:
        coarse = coarse_part(fingerprint)
        if _count(self._coarse, coarse, text, MESSAGES_MAX):
            _count(self._fine.setdefault(coarse, {}), fingerprint, text, MESSAGES_SHOWN_MAX + 1)

    def largest(self) -> tuple[GroupMessage, ...]:
        """Return the commonest messages, or none if there is only one."""
        messages: list[GroupMessage] = []
        for coarse, message in self._coarse.items():
            fine = self._fine[coarse].values()
            is_split = 1 < len(fine) <= MESSAGES_SHOWN_MAX and len(fine) < message.tasks
            messages += fine if is_split else [message]
        messages.sort(key=lambda message: -message.tasks)
        return tuple(messages[:MESSAGES_SHOWN_MAX]) if len(messages) > 1 else ()


def _count(messages: dict[str, GroupMessage], fingerprint: str, text: str, size_max: int) -> bool:
    """Count one dead letter for its message. Return False if the message is new and there are too many."""
    if fingerprint not in messages and len(messages) >= size_max:
        return False
    message = messages.get(fingerprint) or GroupMessage(fingerprint, text, 0)
    messages[fingerprint] = message._replace(tasks=message.tasks + 1)
    return True
