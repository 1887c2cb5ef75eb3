"""Warns about input that was probably meant as JSON but is not. It is sent as it is all the same."""

import re

from tq.admin.session import print_message
from tq.errors import BadRequest
from tq.model.payloads import parse_json

_JSON_OF_WORD = {"true": "true", "false": "false", "none": "null", "null": "null"}
_PYTHON_LITERAL = re.compile(r"'[^']*'|\([^,]*,.*\)", re.DOTALL)
"""Matches a Python literal that is not JSON: a string in single quotes, or a tuple."""


def check_payload(payload: bytes) -> None:
    try:
        text = payload.decode("utf-8-sig").strip()
    except UnicodeDecodeError:
        return
    problem = _literal_problem(text)
    if not problem and text.startswith(("{", "[", "'{", "'[")):
        try:
            parse_json(text, "payload")
        except BadRequest as error:
            problem = error.text.removeprefix("payload: ")
    if problem:
        print_message(f"tq-admin: warning: the payload {problem}; an @app.task will reject it")


def check_signal_text(text: str) -> None:
    """Check a signal's value that is not JSON, in case it was meant to be."""
    if problem := _literal_problem(text.strip()):
        print_message(f"tq-admin: warning: the value {problem}; the task receives the string {text[:40]!r}")


def _literal_problem(text: str) -> str:
    if (word := _JSON_OF_WORD.get(text.lower(), text)) != text:
        return f"is not JSON (write {word} instead of {text})"
    if _PYTHON_LITERAL.fullmatch(text):
        return "is not JSON (write strings in double quotes, and lists in square brackets)"
    return ""
