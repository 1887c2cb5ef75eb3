"""An output function is saved like a tool."""

import pytest
from pydantic import create_model
from pydantic_ai import Agent, ModelRetry, RunContext, TextOutput, ToolOutput
from pydantic_ai.messages import TextPart

import tq
from tests.support.logged import logged
from tests.system.integrations.agents.support import call, scripted
from tq.integrations.pydantic_ai import TqDurability


def send(agent, describe=lambda result: result.output, **options):
    @tq.App(replay="strict").task
    async def answer():
        result = await agent.run("hi", **options)
        for _ in range(2):
            await tq.current().asleep("pause", "1s")
        return describe(result)

    return answer.send()


def make_agent(*turns, name="support", **options):
    return Agent(scripted(*turns), name=name, capabilities=[TqDurability()], **options)


@pytest.mark.parametrize("is_text", [False, True])
def test_it_runs_once_for_each_answer_and_its_result_keeps_a_class_that_only_it_names(tq_app, is_text):
    mails, receipt = [], create_model("Receipt", to=str)

    def mail(to: str) -> receipt:
        mails.append(to)
        if to == "nobody":
            raise ModelRetry("no such address")
        return receipt(to=to)

    turns = [[TextPart(to) if is_text else call("final_result", to=to)] for to in ("nobody", "ann")]
    agent = make_agent(
        *turns, output_type=TextOutput(mail) if is_text else [ToolOutput(mail, name="final_result")]
    )

    def describe(result):
        return repr(result.output), result.all_messages()[2].parts[0].content

    assert tq_app.finish(send(agent, describe)) == ["Receipt(to='ann')", "no such address"]
    assert mails == ["nobody", "ann"]


def test_an_agent_inside_it_is_saved_and_counts_toward_the_usage(tq_app):
    expert = make_agent([TextPart("expert")], name="expert")

    async def hand_off(ctx: RunContext) -> str:
        output = (await expert.run("hi", usage=ctx.usage)).output
        await tq.current().asleep("inside", "1s")
        return output

    handle = send(
        make_agent([call("final_result")]),
        lambda each: (each.output, each.usage.requests),
        output_type=hand_off,
    )

    assert tq_app.finish(handle) == ["expert", 2]


def test_a_result_that_cannot_be_saved_is_computed_again_with_a_warning(tq_app):
    def connect() -> object:
        return range(3).__iter__()

    with logged() as log:
        handle = send(make_agent([call("final_result")], output_type=connect), lambda each: list(each.output))
        assert tq_app.finish(handle) == [0, 1, 2]

    assert len(log.lines("output_not_saved")) == 3
