"""A Node worker marks the final errors that its code did not ask for, so that a caller can be parked."""

import pytest

import tq
from tests.conformance import node
from tests.support.waiting import DEADLINE_S, wait_until
from tq.messages import AwaitStep, Claim, Register, StepRef
from tq.messages.workflows import CALL, FAILED
from tq.model import ids
from tq.model.task import TaskSpec
from tq.workflows.tree import Call

WORKER = """
    const app = new tq.App();
    const task = (name, handler) => app.task(name, { queue: "final" }, handler);
    const fatal = task("fatal", () => { throw new tq.Fatal("declined"); });
    const unsaved = task("unsaved", () => Symbol());
    task("timeout", (_, ctx) => ctx.waitForSignal("never", { timeout: "1ms" }));
    task("unsaved step", (_, ctx) => ctx.step("first", () => Symbol()));
    task("fatal child", (_, ctx) => ctx.call("child", fatal.s()));
    task("unsaved child", (_, ctx) => ctx.call("child", unsaved.s()));
    await app.work();
"""
IS_INTENDED = {
    "fatal": True,
    "timeout": True,
    "fatal child": True,
    "unsaved": False,
    "unsaved step": False,
    "unsaved child": False,
}


@pytest.fixture
def caller(env, tmp_path):
    with (
        node.start(WORKER, tmp_path / "node.log", env),
        tq.Client(env["TQ_BROKER_ADDR"], timeout=DEADLINE_S) as client,
    ):
        yield client


def test_a_caller_can_tell_whether_the_failure_was_intended(caller):
    caller.submit_task("final caller", b"")
    caller.call(Register(ids.new_id(), "scripted", ("default",), ("final caller",), 0))
    (task,) = caller.call(Claim()).tasks
    calls = {name: StepRef(*task[:2], name) for name in IS_INTENDED}
    for name, ref in calls.items():
        caller.submit_workflow(Call(TaskSpec(ids.new_id(), name, queue="final")), caller=ref)

    def outcomes():
        return {name: caller.call(AwaitStep(ref, CALL)) for name, ref in calls.items()}

    wait_until(lambda: all(step.state == FAILED for step in outcomes().values()))

    assert {name: step.is_intended for name, step in outcomes().items()} == IS_INTENDED
    assert all(step.error.startswith("fatal: ") for step in outcomes().values())
