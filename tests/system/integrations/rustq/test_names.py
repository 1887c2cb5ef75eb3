"""A queue may be named as RabbitMQ and rustq allow."""

from tests.system.integrations.rustq.places import Place, ended, serving
from tq.integrations.rustq import JobOptions


async def test_a_queue_may_have_a_name_in_any_script(place: Place) -> None:
    async with Place(f"büro (東京) {place.name}", place.redis_url, place.amqp_url).queue() as queue:
        now = await queue.add("note", 1)
        later = await queue.add("note", 2, JobOptions(delay="10ms", priority="high"))
        async with serving(queue, note=lambda _: None):
            await ended(queue, now)
            await ended(queue, later)
