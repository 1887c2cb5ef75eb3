"""A model that follows a script, and the steps that a task has saved."""

import asyncio
import json

from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from tq.messages.workflows import DONE, STEP, ListSteps
from tq.model import ids
from tq.worker.replay_check.command import CheckOptions, check_replay


def call(tool, call_id=None, **arguments):
    return ToolCallPart(tool, arguments, tool_call_id=call_id or f"{tool}-id")


def scripted(*turns, requests=None, before=lambda: None):
    """Each turn is a list of calls. Then it answers with the tools' results, or else with the prompt.

    requests: gets the number of each turn that is requested. before: is called first.
    """

    async def respond(messages, info):
        before()
        turn = sum(isinstance(each, ModelResponse) for each in messages)
        if requests is not None:
            requests.append(turn)
        if turn < len(turns):
            return ModelResponse(parts=turns[turn])
        return ModelResponse(parts=[TextPart(" ".join(str(part.content) for part in messages[-1].parts))])

    async def stream(messages, info):
        for index, part in enumerate((await respond(messages, info)).parts):
            if isinstance(part, TextPart):
                for letter in part.content:
                    yield letter
            else:
                yield {
                    index: DeltaToolCall(
                        part.tool_name, json.dumps(part.args), tool_call_id=part.tool_call_id
                    )
                }

    return FunctionModel(respond, stream_function=stream)


async def dawdle():
    """Let the event loop run for many more iterations than it takes pydantic-ai to cancel a tool."""
    for _ in range(200):
        await asyncio.sleep(0)


def expire_soon(deadline):
    """Let an `asyncio.timeout` fire once the tools have had time to begin, as a timer would in a replay."""
    expiring = asyncio.ensure_future(dawdle())
    expiring.add_done_callback(lambda _: deadline.reschedule(asyncio.get_running_loop().time()))


def mismatches(app):
    """Return the report of `tq-worker --check-replay`, if it would exit with 1."""
    report = asyncio.run(check_replay(app, CheckOptions()))
    return "\n".join(report.lines()) if report.mismatches else ""


def list_steps(client, task_id):
    steps = []
    while True:
        page = client.call(ListSteps(ids.from_text(task_id), len(steps), for_replay=True))
        steps += page.steps
        if len(steps) >= page.total:
            return steps


def saved_names(client, task_id):
    return [step.name for step in list_steps(client, task_id) if (step.kind, step.state) == (STEP, DONE)]
