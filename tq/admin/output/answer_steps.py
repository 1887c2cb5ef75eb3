"""Finds the steps that only record that a message was answered. The message's own row shows the answer."""

import re
from collections.abc import Mapping
from typing import Any

_NAME = re.compile(r"answer [0-9a-f]{8}-[0-9a-f-]{27}")


def answer_step_names(task: Mapping[str, Any]) -> set[str]:
    """Return the names of the steps that only answer a message, given the JSON of `status`.

    One with a readable result or an error is left out.
    """
    steps = task.get("steps", ())
    if not any(step["answer"] for step in steps):
        return set()
    named = [step for step in steps if _NAME.fullmatch(step["name"])]
    return {step["name"] for step in named} - {step["name"] for step in named if not _is_blank(step)}


def _is_blank(step: Mapping[str, Any]) -> bool:
    if step["error"] or not (decoded := step["value_decoded"]):
        return False
    return decoded["value"] is None or decoded["format"] == "encrypted"
