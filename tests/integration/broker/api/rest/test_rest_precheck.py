"""Validation stops early on a body with thousands of errors."""

import re

import pytest

from tests.integration.broker.api.rest.serving import TASKS, scripted

MANY = 11_000
ID = "018f3c1e-7c2a-7b1e-9a55-3f1f6f3c2b10"
FULL_OF_FAULTS: dict[str, tuple[dict[str, object], str]] = {
    "unknown fields": ({f"f{number}": 0 for number in range(MANY)}, "f0: "),
    "of a policy": ({"retry": {f"f{number}": 0 for number in range(MANY)}}, "retry.f0: "),
    "numbers as metadata": ({"metadata": dict.fromkeys(map(str, range(1_000)), 0)}, "metadata.0: "),
    "metadata": ({"metadata": dict.fromkeys(map(str, range(MANY)), "")}, "metadata: "),
    "dependencies": ({"dependencies": [ID] * MANY}, "dependencies: "),
    "wrong dependencies": ({"dependencies": ["x"] * 1_000}, "dependencies[0]: "),
}


@pytest.mark.parametrize("name", FULL_OF_FAULTS)
async def test_only_the_first_errors_are_collected(name: str) -> None:
    fields, first = FULL_OF_FAULTS[name]
    task = {"task_type": "t", **fields}

    async with scripted() as server:
        alone = await server.http.post(TASKS, json=task)
        batch = await server.http.post(f"{TASKS}/batch", json={"tasks": [task] * 20})

    assert (alone.status_code, batch.status_code) == (400, 400)
    assert alone.json()["error"].startswith(first)
    assert batch.json()["error"].startswith(f"tasks[0].{first}")
    # What was not looked for was not counted.
    assert not re.search(r"and \d{4,} more", alone.text + batch.text)


@pytest.mark.parametrize("item", [0, {}, {"task_type": "t"}])
async def test_oversized_batch_is_rejected_before_validation(item: object) -> None:
    async with scripted() as server:
        answer = await server.http.post(f"{TASKS}/batch", json={"tasks": [item] * 12_000})

    assert (answer.status_code, answer.json()["error"]) == (
        400,
        "tasks: should hold at most 1000, not 12000",
    )
