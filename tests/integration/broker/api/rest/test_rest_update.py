"""Updating a task, alternative spellings of values, and decoded payloads."""

import asyncio
from base64 import encodebytes
from pathlib import Path

import msgpack

from tests.integration.broker.api.rest.serving import TASKS, running


async def test_patch_changes_priority_and_runs_a_waiting_task(tmp_path: Path) -> None:
    async with running(tmp_path) as broker:
        task_id = await broker.submit(delay_seconds=3600)
        url, patch = f"{TASKS}/{task_id}", broker.http.patch

        assert (await patch(url, json={"priority": 0})).json() == {
            "task_id": task_id,
            "status": "scheduled",
        }
        assert (await patch(url, json={"run_now": True})).json()["status"] == "pending"
        assert (await broker.http.get(url)).json()["priority"] == 0
        for body in ({}, {"run_now": False}, {"priority": 256}, {"priority": True}, {"queue": "q"}):
            assert (await patch(url, json=body)).status_code == 400, body
        assert (await patch(f"{TASKS}/{'1' * 32}", json={"priority": 1})).status_code == 404
        await broker.work(settle=False)
        assert (await patch(url, json={"priority": "high"})).status_code == 409


async def test_unambiguous_spellings_are_accepted(tmp_path: Path) -> None:
    async with running(tmp_path) as broker:
        task_id = await broker.submit(
            priority="151",
            schedule_at="2099-01-02 09:00:00 +0100",
            payload=encodebytes(b"x" * 100).decode(),
        )
        task = (await broker.http.get(f"{TASKS}/{task_id}?with_payload=True")).json()

        assert (task["priority"], task["schedule_at"]) == (151, "2099-01-02T08:00:00.000Z")
        assert task["payload_decoded"] == {"format": "text", "value": "x" * 100}
        for status, total in (("Scheduled", 1), ("InProgress", 0), ("running", 0)):
            assert (await broker.http.get(f"{TASKS}?status={status}")).json()["total"] == total


async def test_arguments_and_result_are_shown_decoded(tmp_path: Path) -> None:
    async with running(tmp_path) as broker:
        task_id = await broker.submit(payload=encodebytes(msgpack.packb([[1], {"y": 2}])).decode())
        await broker.work()
        task = (await broker.http.get(f"{TASKS}/{task_id}?with_payload=true")).json()

    assert task["payload_decoded"] == {"format": "call", "value": {"args": [1], "kwargs": {"y": 2}}}
    assert task["result_decoded"] == {"format": "text", "value": "done"}


async def test_ambiguous_result_is_decoded_by_the_kind_of_payload(tmp_path: Path) -> None:
    async def scenario(directory: Path, payload: bytes, expected: object) -> None:
        await asyncio.to_thread(directory.mkdir)
        async with running(directory) as broker:
            task_id = await broker.submit(payload=encodebytes(payload).decode())
            await broker.work(result=b"*")
            task = (await broker.http.get(f"{TASKS}/{task_id}")).json()

        assert task["result_decoded"]["value"] == expected
        assert task["payload"] is task["payload_decoded"] is None

    await scenario(tmp_path / "call", msgpack.packb([[], {}]), 42)
    await scenario(tmp_path / "raw", b"plain text", "*")
