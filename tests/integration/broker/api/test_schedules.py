"""Schedules over REST and gRPC."""

import asyncio

import grpc
import httpx
import pytest

from tests.support.nodes import config, node
from tq.proto import schedules_pb2 as pb
from tq.proto.schedules_pb2_grpc import SchedulesStub


async def test_rest_and_grpc_manage_the_same_schedules_across_a_restart(tmp_path):
    async def over_rest(address):
        async with httpx.AsyncClient(base_url=f"http://{address}/api/v1", trust_env=False) as http:
            body = {
                "task": {"task_type": "t", "payload_json": [42]},
                "cron": "0\t9 * * MON",
                "tz": "Asia/Tokyo",
            }
            assert "T00:00:00" in (await http.put("/schedules/a/b", json=body)).json()["next_run_at"]
            bad = await http.put("/schedules/bad", json=body | {"tz": "Tokyo"})
            assert bad.status_code == 400 and "Europe/Paris" in bad.json()["error"]
            assert (await http.post("/schedules/bad/resume")).json()["code"] == "SCHEDULE_NOT_FOUND"
            assert (await http.post("/schedules/a%2Fb/pause")).json()["paused"]
            assert (await http.delete("/schedules/c/pause")).headers["allow"] == "POST"
            task_id = (await http.post("/schedules/a/b/trigger")).json()["task_id"]
            await http.put("/schedules/c", json={"task": {"task_type": "t"}, "every_seconds": 60})
            page = (await http.get("/schedules?limit=1")).json()
            assert (page["total"], page["next_start"]) == (2, "c")
            assert (await http.delete("/schedules/c")).json() == {"name": "c", "existed": True}
            return task_id

    async def over_grpc(address, task_id):
        async with grpc.aio.insecure_channel(address) as channel:
            stub = SchedulesStub(channel)
            (found,) = (await stub.ListSchedules(pb.ListSchedulesRequest())).schedules
            assert (found.name, found.paused, found.runs[0].task_id) == ("a/b", True, task_id)
            assert (await stub.ResumeSchedule(pb.ScheduleName(name="a/b"))).HasField("next_run_at")
            request = pb.SetScheduleRequest(name="d", task={"task_type": "t"}, every_seconds=90)
            assert (await stub.SetSchedule(request)).every_seconds == 90
            assert (await stub.TriggerSchedule(pb.TriggerScheduleRequest(name="d"))).task_id
            assert (await stub.DeleteSchedule(pb.ScheduleName(name="d"))).existed
            with pytest.raises(grpc.aio.AioRpcError) as missing:
                await stub.PauseSchedule(pb.ScheduleName(name="d"))
            assert missing.value.code() == grpc.StatusCode.NOT_FOUND

    first = node(config(tmp_path))
    task_id = await over_rest((await first.start())["rest"])
    await first.stop(asyncio.Event())
    second = node(config(tmp_path))
    await over_grpc((await second.start())["grpc"], task_id)
    await second.stop(asyncio.Event())
