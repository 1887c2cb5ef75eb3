"""Shorthand for firing schedules in an engine."""

from tests.integration.broker.engine.harness import spec
from tq.messages import Register, ScheduleSpec
from tq.model.ids import new_id

SPEC = ScheduleSpec("s", spec("report"), every_ms=1_000, missed="all")


async def advance(engine, ms):
    engine.clock.advance(ms)
    await engine.backend.catch_up()
    return engine.backend.measures().schedules


async def open_session(engine):
    session_id = new_id()
    await engine.call(Register(session_id, "w", ("other",), ("other",), 0))
    return session_id
