"""Programs give the same results and side effects under `tq_app` as on a real broker.

Draining is left out, because `tq_app` has no worker to shut down.
"""

import asyncio
import json
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

import msgpack
import pytest

from tests.support.waiting import wait_until
from tq import Breaker, Concurrency, Fatal, InvalidStatus, Rate, Retry, Snooze, TaskFailed, current, group
from tq.broker.api.rest.models.workflows import read_workflow
from tq.messages import SubmitWorkflow
from tq.messages.workflows import COMPENSATION, WAITING
from tq.model import ids
from tq.protocol.validate import check_request

SOON = 0.01
QUICKLY = Retry("fixed", base=SOON)


class Effects(list):
    """The side effects in order. `failing` fails the first time that it is given a name."""

    def __call__(self, name):
        self.append(name)
        return name

    def failing(self, name):
        if f"{name} failed" not in self:
            self(f"{name} failed")
            raise Declined(name, code=51)
        return self(name)


class Declined(Exception):
    def __init__(self, name, *, code):
        super().__init__(name)
        self.code = code


@dataclass
class Money:
    cents: int = 0


@pytest.fixture
def effects():
    return Effects()


@pytest.fixture
def task(world, request):
    """Registers a task under a name that no other scenario on the shared broker has."""

    def register(function=None, **options):
        if function is None:
            return lambda function: register(function, **options)
        name = f"{request.node.name}.{function.__name__}"
        return world.app.task(name=name, **{"retry": QUICKLY, **options})(function)

    return register


def is_waiting(handle):
    return lambda: "waiting for the signal" in handle.info().state_reason


def test_handled_failure_is_replayed(world, task, effects):
    @task
    def pay():
        ctx = current()
        try:
            via = ctx.step("primary", effects.failing, "primary")
        except Declined as error:
            via = [ctx.step("backup", effects, "backup"), *error.args, error.code]
        ctx.sleep("settle", SOON)
        return via

    assert world.finish(pay.send()) == ["backup", "primary", 51]
    assert effects == ["primary failed", "backup"]


def test_failure_raised_again_repeats_a_first_step(world, task, effects):
    @task
    async def pay():
        ctx = current()
        try:
            await ctx.astep("charge", effects.failing, "charge")
        except Declined:
            await ctx.astep("report", effects, "report")
            raise

    world.finish(pay.send())
    assert effects == ["charge failed", "report", "charge"]


def test_saved_step_resets_the_retries(world, task, effects):
    @task(max_retries=1)
    def steps():
        return [current().step(name, effects.failing, name) for name in "abc"]

    assert world.finish(steps.send()) == ["a", "b", "c"]


def test_waiting_until_a_time(world, task):
    @task
    def wait(until):
        ctx = current()
        ctx.sleep("duration", until - world.now)
        ctx.sleep("time", until + timedelta(seconds=SOON))
        ctx.sleep("past", until - timedelta(days=1))
        return world.now

    until = world.now + timedelta(seconds=0.1)
    assert world.finish(wait.send(until)) >= until


def test_call_timeout_cancels_the_child(world, task):
    @task
    def child():
        return current().wait_for_signal("never")

    @task
    def parent():
        try:
            return current().call("child", child.options(task_id=child_id).s(), timeout=0.05)
        except TimeoutError:
            return "too slow"

    child_id = world.app.new_id()
    assert world.finish(parent.send()) == "too slow"
    assert world.app.handle(child_id).status() == "cancelled"


def test_asyncio_timeout_around_a_wait_parks_until_a_timely_signal(world, task):
    @task
    async def wait():
        async with asyncio.timeout(60):
            await current().await_signal("go")

    handle = wait.send()
    world.until(lambda: "timeout=" in handle.info().state_reason)
    handle.signal("go")
    world.finish(handle)


@pytest.mark.parametrize("ending", ["fails", "cancelled while waiting", "cancelled while running"])
def test_compensations_run_newest_first_and_only_a_restart_follows(world, task, effects, ending):
    @task
    def undo(name):
        effects.failing(f"undo {name}")

    def reserve(name, is_first_run):
        if name == "b" and is_first_run and ending == "cancelled while running":
            ctx = current()
            world.app.handle(ctx.task_id).cancel(force=True)
            wait_until(lambda: ctx.cancelled)
        effects(name)

    @task
    def book():
        ctx, is_first_run = current(), "undo a" not in effects
        for name in "ab":
            ctx.step(name, reserve, name, is_first_run)
            ctx.compensate(f"undo {name}", undo.si(name))
        if is_first_run and ending == "fails":
            raise Fatal("sold out")
        if is_first_run and ending == "cancelled while waiting":
            ctx.wait_for_signal("never")
        return ctx.step("ship", effects, "ship")

    handle = book.send()
    if ending == "cancelled while waiting":
        world.until(is_waiting(handle))
        handle.cancel()
    with pytest.raises(TaskFailed):
        world.finish(handle)
    world.until(lambda: all(step.state != WAITING for step in compensations(world, handle)))
    assert effects == ["a", "b", "undo b failed", "undo b", "undo a failed", "undo a"]
    with pytest.raises(InvalidStatus, match="restart"):
        handle.retry()
    handle.retry(restart=True)
    assert world.finish(handle) == "ship"
    assert effects[6:] == ["a", "b", "ship"]


def compensations(world, handle):
    return [step for step in world.app.client.list_steps(handle.id) if step.kind == COMPENSATION]


def test_tolerant_group_passes_on_failures(world, task):
    @task(max_retries=0)
    def invert(number):
        return 1 / number

    @task
    def describe(results):
        return [each.status if isinstance(each, TaskFailed) else each for each in results]

    @task
    def parent():
        return describe(current().call("all", flow))

    flow = group((invert.s(number) for number in (2, 0)), return_exceptions=True).options(result_ttl="1h")
    assert world.finish((flow | describe.options(queue="gpu").s()).send()) == [0.5, "dead_letter"]
    assert world.finish(parent.send()) == [0.5, "dead_letter"]
    assert "ZeroDivisionError" in world.finish(flow.send())[1].error


def test_scheduled_chain_knows_its_due_time(world, task, effects):
    @task
    def note(*earlier):
        current().sleep("nap", SOON)
        effects(current().scheduled_at)

    due = world.app.schedules.set("agreement", note.s() | note.s(), every=1, overlap="skip").next_run_at
    world.until(lambda: len(effects) >= 2)
    world.app.schedules.delete("agreement")
    # A stalled machine can miss the first due time.
    assert effects[0] == effects[1] >= due and effects[0].microsecond == due.microsecond


def test_child_runs_under_its_parents_ordered_key(world, task):
    account = Concurrency(1, key="{account}", ordered=True, name="account")

    @task(concurrency=account)
    def child(account):
        return account

    @task(concurrency=account)
    def parent(account):
        return current().call("child", child.si(account))

    assert [world.finish(handle) for handle in parent.send_many([("a",), ("a",)])] == ["a", "a"]


def test_a_renamed_step_parks_the_task(world, task, effects):
    names = ["charge"]

    @task
    def pay():
        current().step(names[-1], effects, "charge")
        current().wait_for_signal("go")

    handle = pay.send()
    world.until(is_waiting(handle))
    names.append("charge card")
    handle.signal("go")
    world.until(lambda: "parked: this code starts step 'charge card'" in handle.info().state_reason)
    assert effects == ["charge"]
    handle.cancel(force=True)


def test_unread_signal_is_reported(world, task):
    @task
    def listen():
        return current().wait_for_signal("item")

    handle = listen.send()
    for item in (1, 2):
        handle.signal("item", item)
    assert world.finish(handle) == 1
    assert "unread" in handle.info().state_reason


def test_json_chain_keeps_what_its_tasks_declare(world, task):
    @task
    def price():
        return Decimal("1.50")

    @task(concurrency=1)
    def publish(amount, is_draft: bool, fee: Money):
        return repr((amount, is_draft, fee))

    arguments = {"is_draft": "false", "fee": {"cents": "3"}}
    members = [{"task_type": price.name}, {"task_type": publish.name, "payload_json": arguments}]
    planned = read_workflow(
        json.dumps({"chain": [{"task": each} for each in members]}).encode(), ids.new_id(), {}
    )
    world.app.client.call(check_request(SubmitWorkflow(*msgpack.unpackb(planned.parts[0], use_list=False))))
    handle = world.app.handle(ids.to_text(planned.workflow_id))
    assert world.finish(handle) == "(Decimal('1.50'), False, Money(cents=3))"
    assert not world.log.lines("limits_missing")


def test_retrying_the_root_cause_resumes_the_run(world, task, effects):
    @task(max_retries=0)
    def page():
        return effects.failing("page")

    @task
    def parent():
        return current().call("pages", group(page.options(task_id=page_id).s()))

    page_id, handle = world.app.new_id(), parent.send()
    with pytest.raises(TaskFailed, match="Declined"):
        world.finish(handle)
    world.app.handle(page_id).retry()
    assert world.finish(handle) == ["page"]


def test_probe_that_saves_a_step_reopens_its_breaker(world, task, effects):
    @task(breaker=Breaker(1, SOON))
    def agent():
        current().step("model", effects.failing, "model")
        current().wait_for_signal("approval")

    handle = agent.send()
    world.until(is_waiting(handle))

    assert effects == ["model failed", "model"]
    assert not [key for key in world.app.client.limits().keys if key.name == agent.name and key.closed]
    handle.signal("approval")
    world.finish(handle)


def test_pause_and_breaker_use_no_retries(world, task, effects):
    @task(
        rate=["100/s", Rate("100/s", name="api", cost=2)],
        breaker=Breaker(1, SOON),
        max_retries=1,
        retry=QUICKLY,
    )
    def call():
        effects("call")
        if len(effects) == 1:
            raise Snooze(SOON, pause="api")
        if len(effects) < 5:
            raise ConnectionError
        return current().attempt

    assert world.finish(call.send()) == 5
