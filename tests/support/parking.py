"""A scripted worker that parks tasks or suspends them."""

from tq import Cause, Client
from tq.messages import AwaitStep, Claim, Deregister, Register, SaveStep, Settle, SettleItem, StepRef
from tq.model import ids

TRACEBACK = 'TypeError: no field\n\nTraceback (most recent call last):\n  File "shop.py", line 7, in checkout'


def _claim(worker, task_type, count, release, parking_types=()):
    registration = Register(ids.new_id(), "scripted", ("default",), (task_type,), 0)
    worker.call(registration._replace(release=release, code=release, parking_types=parking_types))
    tasks = worker.call(Claim(count)).tasks
    assert len(tasks) == count
    return tasks


def park(address, task_type, reasons, release="v2"):
    """Submit a task for each reason, park it, and return the ids."""
    with Client(address) as worker:
        submitted = [worker.submit_task(task_type, b"") for _ in reasons]
        tasks = _claim(worker, task_type, len(reasons), release)
        items = [
            SettleItem(*task[:2], Cause.ERROR, error=TRACEBACK, park_reason=reason)
            for task, reason in zip(tasks, reasons, strict=True)
        ]
        worker.call(Settle(tuple(items)))
        worker.call(Deregister())
    return submitted


def exhaust(address, task_type, count=1):
    """Submit tasks that fail after a step and are parked until a retry, and return their ids."""
    with Client(address) as worker:
        submitted = [worker.submit_task(task_type, b"", max_retries=0) for _ in range(count)]
        tasks = _claim(worker, task_type, count, "v2", parking_types=(task_type,))
        for task in tasks:
            worker.call(SaveStep(StepRef(*task[:2], "charge")))
        worker.call(Settle(tuple(SettleItem(*task[:2], Cause.ERROR, error=TRACEBACK) for task in tasks)))
        worker.call(Deregister())
    return submitted


def suspend(address, task_type, kind, timeout_ms=-1):
    """Submit a task, leave it in a wait of this kind named `go`, and return its id."""
    with Client(address) as worker:
        submitted = worker.submit_task(task_type, b"")
        (task,) = _claim(worker, task_type, 1, "v1")
        worker.call(AwaitStep(StepRef(*task[:2], "go"), kind, timeout_ms))
        worker.call(Settle((SettleItem(*task[:2], Cause.SNOOZED, delay_ms=0),)))
        worker.call(Deregister())
    return submitted
