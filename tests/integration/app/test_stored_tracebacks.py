"""A stored traceback leaves out the frames of tq's step runtime."""

import asyncio
import re

import pytest

from tq import Fatal, TaskFailed, current
from tq.broker.engine.queries.error_location import error_location


def charge():
    raise Fatal("declined")


def calls(child):
    current().call("child", child.s())


def steps(child):
    current().step("outer", lambda: current().step("inner", charge))


def raises_from(child):
    try:
        current().step("charge", charge)
    except Fatal as error:
        raise Fatal("no payment") from error


def raises_while_handling(child):
    try:
        current().call("child", child.s())
    except TaskFailed:
        charge()


async def groups():
    async with asyncio.TaskGroup() as group:
        group.create_task(current().astep("charge", charge))


@pytest.mark.parametrize(
    ("program", "functions"),
    [
        (calls, "parent calls charge"),  # a TaskFailed quotes the child's traceback
        (steps, "parent steps <lambda> charge"),
        (raises_from, "raises_from charge parent raises_from"),
        (raises_while_handling, "raises_while_handling charge parent raises_while_handling charge"),
        (groups, "groups charge"),
    ],
)
def test_only_the_applications_frames_are_stored(tq_app, app, program, functions):
    child = app.task(charge)

    def parent():
        program(child)

    handle = app.task(max_retries=0)(groups if program is groups else parent).send()
    with pytest.raises(TaskFailed):
        tq_app.finish(handle)

    error = handle.info().attempts[-1].error
    frames = re.findall(r'File "(.*)", line \d+, in (\S+)', error)
    assert [(path, name) for path, name in frames if "/asyncio/" not in path] == [
        (__file__, name) for name in functions.split()
    ], error
    assert re.fullmatch(rf"test_stored_tracebacks.py:\d+ in {functions.split()[-1]}", error_location(error))
