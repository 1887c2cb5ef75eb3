"""A deploy does not change an answer that the task has used, and a run does not silently get another's."""

import asyncio
from contextlib import nullcontext
from itertools import count

import pytest
from pydantic import BaseModel, create_model
from pydantic_ai import Agent, ModelHTTPError, ModelRetry

import tq
from tests.support.logged import logged
from tests.system.integrations.agents.support import call, mismatches, scripted
from tq.integrations.pydantic_ai import TqDurability
from tq.worker.replay_check.command import CheckOptions, check_replay


class Quote(BaseModel):
    price: int


class Refusal(BaseModel):
    reason: str


class Sales:
    """The model offers each price in turn, until one is accepted. A reviewer then approves the quote."""

    def __init__(self, tq_app, prices, replay="lenient"):
        self.tq_app, self.replay, self.requests = tq_app, replay, []
        self.turns = [[call("final_result", f"offer-{price}", price=price)] for price in prices]

    def deploy(self, accepts=lambda price: True, output_type=Quote):
        model = scripted(*self.turns, requests=self.requests)
        agent = Agent(model, name="sales", output_type=output_type, retries=2, capabilities=[TqDurability()])

        @agent.output_validator
        async def validate(quote):
            if not accepts(quote.price):
                raise ModelRetry("another price")
            return quote

        async def quote():
            result = await agent.run("hi")
            await tq.current().await_signal("approved")
            return result.output.price

        self.app = tq.App(self.tq_app.address, replay=self.replay)
        task = self.app.task(quote, name="quote")
        self.tq_app.serve(self.app)
        return task

    def start(self, **options):
        handle = self.deploy(**options).send()
        self.tq_app.drain()
        return handle


def above_50(price):
    return price > 50


CHANGES = {
    "a required field": {"output_type": create_model("Quote", price=int, currency=str)},
    "a second output type": {"output_type": [Quote, Refusal]},
    "a stricter validator": {"accepts": lambda price: price > 100},
    "a looser validator": {"accepts": lambda price: True},
}


@pytest.mark.parametrize("replay", ["lenient", "strict"])
@pytest.mark.parametrize("change", CHANGES)
def test_a_deploy_that_would_change_a_reviewed_answer_parks_the_task(tq_app, replay, change):
    prices = [10, 100, 150] if "validator" in change else [100, 150]
    sales = Sales(tq_app, prices, replay)
    handle = sales.start(accepts=above_50)
    requests = list(sales.requests)

    sales.deploy(**{"accepts": above_50, **CHANGES[change]})
    handle.signal("approved")
    tq_app.drain()
    assert "the agent 'sales'" in handle.info().state_reason and handle.info().is_parked

    sales.deploy(above_50)
    assert (tq_app.finish(handle), sales.requests) == (100, requests)


def test_the_check_reports_a_changed_answer_and_counts_an_early_stop_apart(tq_app):
    sales = Sales(tq_app, [100, 150])
    sales.start()

    sales.deploy(**CHANGES["a stricter validator"])
    assert "asks the model again" in mismatches(sales.app)

    sales.deploy(**CHANGES["a second output type"])
    report = asyncio.run(check_replay(sales.app, CheckOptions()))
    assert (report.lines()[0], report.mismatches) == ("quote: 0 fit, 1 checked only in part", 0)
    assert "sales__unknown_tool" in report.lines()[1]


def test_a_looser_validator_and_a_retry_complete_a_task_that_had_too_many_invalid_answers(tq_app):
    sales = Sales(tq_app, [10, 20, 30])
    handle = sales.start(accepts=above_50)
    assert handle.status() == "dead_letter"

    sales.deploy()
    handle.retry()
    tq_app.drain()
    sales.deploy(lambda price: price > 10)  # the answer that it took then counts as given
    handle.signal("approved")
    tq_app.drain()
    assert handle.info().is_parked

    sales.deploy()
    assert (tq_app.finish(handle), sales.requests) == (10, [0, 1, 2])


@pytest.mark.parametrize(("before", "after", "price"), [(50, 120, 150), (120, 50, 100)])
def test_with_unchanged_code_a_validator_may_change_its_mind(tq_app, before, after, price):
    sales, database = Sales(tq_app, [100, 150]), {"floor": before}
    handle = sales.start(accepts=lambda price: price > database["floor"])

    database["floor"] = after
    handle.signal("approved")

    assert tq_app.finish(handle) == price


async def audit():
    await tq.current().asleep("delay", "1s")
    await tq.current().astep("audit", lambda: None)


def test_the_later_steps_of_another_branch_do_not_keep_a_run_from_going_on(tq_app):
    requests = []

    def deploy():
        async def look() -> None:
            await tq.current().await_signal("looked")

        model = scripted([call("look")], requests=requests)
        agent = Agent(model, name="sales", tools=[look], capabilities=[TqDurability()])
        app = tq.App(tq_app.address)

        @app.task(name="quote")
        async def quote():
            await asyncio.gather(agent.run("hi"), audit())

        tq_app.serve(app)
        return quote

    handle = deploy().send()
    tq_app.drain()
    tq_app.advance("1s")
    tq_app.drain()
    deploy()
    handle.signal("looked")

    tq_app.finish(handle)
    assert requests == [0, 1]


def test_runs_that_share_an_id_are_not_mistaken_for_one_that_ends_early(tq_app):
    def deploy():
        agent = Agent(scripted(), name="chat", capabilities=[TqDurability()])
        app = tq.App(tq_app.address)

        @app.task(name="chat")
        async def chat():
            answers = [(await agent.run(text, run_id="chat")).output for text in "ab"]
            await tq.current().await_signal("bye")
            return answers

        tq_app.serve(app)
        return chat

    handle = deploy().send()
    tq_app.drain()
    deploy()
    handle.signal("bye")

    assert tq_app.finish(handle) == ["a", "b"]


@pytest.mark.parametrize("has_ids", [False, True])
@pytest.mark.parametrize("last", [2, 3])
def test_a_loop_whose_items_change_is_told_to_pass_run_ids(tq_app, has_ids, last):
    tickets, requests = list(range(1, last + 1)), count(1)

    def fail_once():
        if next(requests) == 2:
            raise ModelHTTPError(503, "model")

    agent = Agent(scripted(before=fail_once), name="clerk", capabilities=[TqDurability()])

    app = tq.App(tq_app.address)

    @app.task
    async def close_tickets():
        for ticket in list(tickets):
            await agent.run(str(ticket), run_id=str(ticket) if has_ids else None)
            tickets.remove(ticket)

    handle = close_tickets.send()
    tq_app.drain()
    assert ("as run_id" in mismatches(app)) != has_ids
    with nullcontext() if has_ids else pytest.raises(tq.TaskFailed, match=r"parked: .* as run_id"):
        tq_app.finish(handle)
    assert tickets == ([] if has_ids else list(range(2, last + 1)))


@pytest.mark.parametrize(("turns", "replay"), [(1, "strict"), (3, "lenient")])
def test_prompts_that_hold_the_time_replay_their_answers_in_one_run_or_if_lenient(tq_app, turns, replay):
    requests, clock = [], count()
    agent = Agent(scripted(requests=requests), name="chat", capabilities=[TqDurability()])

    @tq.App(replay=replay).task
    async def chat():
        for _ in range(turns):
            await agent.run(f"it is {next(clock)} o'clock")
            await tq.current().asleep("pause", "1s")

    with logged("warning") as log:
        tq_app.finish(chat.send())
    assert (len(requests), bool(log.lines("agent_prompt_changed"))) == (turns, turns > 1)


class Batch:
    """Runs an agent for each item, collects the errors, and raises the first at the end."""

    def __init__(self, tq_app, failing, run_id=lambda item: None):
        self.tq_app, self.failing, self.run_id, self.calls = tq_app, failing, run_id, []

    def note(self, what):
        self.calls.append(what)
        if (what, self.calls.count(what)) == self.failing:
            raise ModelHTTPError(503, "model")

    def deploy(self, rejects=lambda: False):
        model = scripted([call("look")], before=lambda: self.note("model"))
        agent = Agent(model, name="clerk", capabilities=[TqDurability()])

        @agent.tool_plain
        async def look():
            self.note("tool")
            return "seen"

        @agent.output_validator
        async def validate(text):
            if rejects():
                raise ModelRetry("again")
            return text

        async def batch():
            outputs, errors = [], []
            for item in "abc":
                try:
                    outputs.append((await agent.run(item, run_id=self.run_id(item))).output)
                except ModelHTTPError as error:
                    errors.append(error)
            if errors:
                raise errors[0]
            return outputs

        app = tq.App(self.tq_app.address)
        task = app.task(batch, name="batch")
        self.tq_app.serve(app)
        return task


@pytest.mark.parametrize("run_id", [lambda item: None, lambda item: item * 200], ids=["numbered", "long id"])
@pytest.mark.parametrize("failing", [("model", 2), ("model", 4), ("tool", 1)], ids=str)
def test_a_deploy_does_not_park_a_run_that_waits_for_a_retry(tq_app, failing, run_id):
    batch = Batch(tq_app, failing, run_id)
    handle = batch.deploy().send()
    tq_app.drain()

    batch.deploy()

    assert (tq_app.finish(handle), len(batch.calls)) == (["seen"] * 3, 10)


@pytest.mark.parametrize("failing", [("model", 4), ("tool", 2)], ids=str)
def test_the_failure_of_another_run_does_not_excuse_a_changed_answer(tq_app, failing):
    batch = Batch(tq_app, failing)
    handle = batch.deploy().send()
    tq_app.drain()
    calls = list(batch.calls)

    batch.deploy(rejects=lambda: True)
    tq_app.advance("1m")
    tq_app.drain()

    assert "asks the model again" in handle.info().state_reason and batch.calls == calls
