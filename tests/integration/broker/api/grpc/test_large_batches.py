"""SubmitTasks at the maximum batch size."""

import asyncio

from tests.integration.broker.api.grpc.serving import refused, serving
from tq.broker.api.grpc import decode
from tq.model.ids import new_id, to_text
from tq.model.limits import BATCH_ITEMS_MAX
from tq.proto import taskqueue_pb2 as pb


async def test_decoding_a_large_batch_yields_to_the_event_loop() -> None:
    async with serving() as api:
        tasks = [pb.TaskSpec(task_id=to_text(new_id()), task_type="t") for _ in range(BATCH_ITEMS_MAX)]
        reading = asyncio.ensure_future(decode.submit_of_many(tasks, new_id=new_id))
        turns = 0
        while not reading.done():
            turns += 1
            await asyncio.sleep(0)
        answers = (await api.client.ask(pb.SubmitTasksRequest(tasks=tasks))).tasks
        tasks[-1].task_type = ""
        error = await refused(api.client.ask(pb.SubmitTasksRequest(tasks=tasks)))

        assert turns > BATCH_ITEMS_MAX // decode.TASKS_PER_TURN
        assert [answer.task_id for answer in answers] == [task.task_id for task in tasks]
        assert (error.details() or "").startswith("tasks[9999].task_type: ")
