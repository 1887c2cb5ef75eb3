"""Progress reported in heartbeats."""

import weakref

from tests.system.broker.stackduck.serving import Servers, deployed
from tests.system.broker.stackduck.workers import at_work
from tq.messages import Heartbeat


class Text(str):
    """Can be weakly referenced, to detect when it is freed."""


async def test_progress_of_a_job_is_not_kept_after_its_end(servers: Servers) -> None:
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        worker, task = await at_work(broker, "mail")
        text = Text("half of it")
        await worker.ask(Heartbeat(progress=((task.task_id, 500, text),)))
        await worker.settle(task)

        reference = weakref.ref(text)
        del text
        await worker.ask(Heartbeat())
        assert reference() is None
