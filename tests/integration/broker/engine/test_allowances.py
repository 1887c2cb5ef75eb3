"""Running tasks may send beyond the limits on waiting tasks, and nobody else may."""

from contextlib import asynccontextmanager

import pytest

from tests.integration.broker.engine.harness import FakePeer, running_engine, spec
from tq.broker.admission.limits import Admission, Limits
from tq.broker.auth.permissions import OpenAccess, principal
from tq.broker.engine.backend import EngineSettings
from tq.broker.engine.limits.allowances import ALLOWANCE_TASKS
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.service import Caller, Service
from tq.errors import BadRequest, QueueFull
from tq.messages import (
    Cancel,
    CreateNamespace,
    NamespaceSettings,
    Register,
    Sender,
    Settle,
    SettleItem,
    Submit,
)
from tq.model.ids import new_id
from tq.model.namespaces import ANY_NAMESPACE
from tq.model.task import Cause
from tq.protocol.operations import Permission
from tq.workflows.tree import GROUP, Call, Composite, plan

LIMIT = 150
ROOMY = 10_000
ADMIN = principal("admin", (Permission.ADMIN,), namespace=ANY_NAMESPACE)


class Site:
    """One namespace behind a service, with a worker that runs only tasks of the type `parent`."""

    def __init__(self, engine, backend, broker_max):
        admission = Admission(Limits(queue_depth_max=broker_max))
        self.service = Service(backend, OpenAccess(), admission, RequestCounters(), engine.fatal.append)
        self.engine = engine
        self.backend = backend
        self.worker = FakePeer()

    def call(self, request, who=ADMIN):
        return self.service.call(Caller(self.worker, who), request)

    async def start(self, count):
        """Return the senders of so many running tasks."""
        await self.call(Register(new_id(), "w", ("default",), ("parent",), count))
        await self.call(Submit(tuple(spec("parent") for _ in range(count))))
        return [Sender(each.task_id, each.token) for each in await self.worker.delivered(count)]

    async def send(self, count, sender=None):
        request = Submit(tuple(spec() for _ in range(count)), sender)
        await self.call(request)
        return request

    async def refuses(self, count, sender=None):
        before = self.backend.waiting_tasks
        with pytest.raises(QueueFull):
            await self.send(count, sender)
        assert self.backend.waiting_tasks == before

    async def run_again(self, sender, cause):
        await self.call(Settle((SettleItem(*sender, cause, delay_ms=0),)))
        (delivery,) = await self.worker.delivered(1)
        return Sender(delivery.task_id, delivery.token)


async def add_namespace(engine, name, quota, broker_max):
    await engine.call(CreateNamespace(name, NamespaceSettings(max_waiting=quota)))
    return Site(engine, engine.backend.namespaces[name], broker_max)


@asynccontextmanager
async def limited(kind):
    broker_max = LIMIT if kind == "broker" else ROOMY
    queue_max = LIMIT if kind == "queue" else 0
    settings = EngineSettings(queue_depth_threshold=broker_max, max_queue_depth=queue_max)
    async with running_engine(settings=settings) as engine:
        if kind == "namespace":
            yield await add_namespace(engine, "shop", LIMIT, broker_max)
        else:
            yield Site(engine, engine.backend.default, broker_max)


@pytest.fixture(params=["broker", "queue", "namespace"])
async def site(request):
    async with limited(request.param) as site:
        yield site


async def test_an_attempt_sends_its_allowance_and_is_then_held_at_the_limit(site):
    (sender,) = await site.start(1)
    first, *_ = (await site.send(LIMIT)).tasks
    await site.refuses(1)

    for _ in range(ALLOWANCE_TASKS):
        await site.send(1, sender)

    await site.refuses(1, sender)
    await site.call(Cancel(first.task_id))
    await site.refuses(1, sender)


async def test_others_get_in_beside_a_task_that_has_used_its_allowance(site):
    (sender,) = await site.start(1)
    waiting = (await site.send(LIMIT)).tasks
    await site.send(ALLOWANCE_TASKS, sender)
    for task in waiting[: ALLOWANCE_TASKS + 2]:
        await site.call(Cancel(task.task_id))

    await site.send(1, sender)
    await site.send(1)

    await site.refuses(1, sender)


async def test_all_allowances_together_end_at_twice_the_limit(site):
    first, second, third = await site.start(3)
    await site.send(LIMIT)
    await site.send(ALLOWANCE_TASKS, first)

    await site.refuses(LIMIT - ALLOWANCE_TASKS + 1, second)
    await site.send(LIMIT - ALLOWANCE_TASKS, second)

    await site.refuses(1, third)
    assert site.backend.waiting_tasks == 2 * LIMIT


async def test_a_bulk_send_is_atomic_and_pays_only_for_what_does_not_fit(site):
    (sender,) = await site.start(1)
    await site.send(LIMIT - 10)
    with pytest.raises(BadRequest, match="split it"):
        await site.send(LIMIT + 1, sender)

    await site.refuses(ALLOWANCE_TASKS + 11, sender)
    await site.send(ALLOWANCE_TASKS + 10, sender)


async def test_a_resend_succeeds_and_costs_nothing(site):
    (sender,) = await site.start(1)
    await site.send(LIMIT)
    accepted = await site.send(ALLOWANCE_TASKS - 1, sender)

    for request in (accepted, accepted._replace(sender=None)):
        assert len((await site.call(request)).existing) == len(accepted.tasks)

    await site.send(1, sender)
    assert len((await site.call(accepted)).existing) == len(accepted.tasks)


async def test_only_the_attempt_that_holds_the_lease_has_an_allowance(site):
    sender, ended = await site.start(2)
    await site.call(Settle((SettleItem(*ended, Cause.DONE),)))
    waiting, *_ = (await site.send(LIMIT)).tasks

    for claim in (ended, sender._replace(token=sender.token + 1), Sender(waiting.task_id, 0)):
        await site.refuses(1, claim)
    await site.refuses(1, Sender(new_id(), sender.token))


async def test_a_key_that_cannot_run_tasks_has_no_allowance(site):
    (sender,) = await site.start(1)
    await site.send(LIMIT)
    outsider = principal("web", (Permission.SUBMIT_TASKS, Permission.READ_TASKS), namespace=ANY_NAMESPACE)

    for request in (Submit((spec(),), sender), group_of(2, sender)):
        with pytest.raises(QueueFull):
            await site.call(request, outsider)


async def test_a_backend_without_allowances_keeps_the_brokers_limit(monkeypatch):
    async with limited("broker") as site:
        (sender,) = await site.start(1)
        await site.send(LIMIT)
        plain = site.backend.capabilities._replace(depth_limits=False)
        monkeypatch.setattr(type(site.backend), "capabilities", plain)
        await Site(site.engine, site.backend, LIMIT).refuses(1, sender)


def group_of(count, sender):
    (part,) = plan(Composite(GROUP, [Call(spec()) for _ in range(count)]), new_id)
    return part._replace(sender=sender)


async def test_a_workflow_shares_the_allowance(site):
    (sender,) = await site.start(1)
    await site.send(LIMIT)
    with pytest.raises(QueueFull):
        await site.call(group_of(60, None))

    await site.call(group_of(60, sender))

    with pytest.raises(QueueFull):
        await site.call(group_of(60, sender))
    await site.refuses(41, sender)
    await site.send(39, sender)


async def test_a_retry_has_a_new_allowance(site):
    (sender,) = await site.start(1)
    await site.send(LIMIT)
    await site.send(ALLOWANCE_TASKS, sender)

    await site.send(1, await site.run_again(sender, Cause.ERROR))


async def test_waiting_renews_the_allowance_only_once_the_last_task_sent_has_ended(site):
    (sender,) = await site.start(1)
    await site.send(LIMIT)
    *_, last = (await site.send(ALLOWANCE_TASKS, sender)).tasks
    resumed = await site.run_again(sender, Cause.SNOOZED)
    await site.refuses(1, resumed)

    await site.call(Cancel(last.task_id))

    await site.send(1, resumed)


async def test_the_count_ends_with_its_task():
    async with limited("broker") as site:
        (sender,) = await site.start(1)
        await site.send(LIMIT)
        await site.send(1, sender)
        counts = site.backend._components.handlers[Submit].__self__._allowances._allowances
        assert len(counts) == 1

        await site.call(Settle((SettleItem(*sender, Cause.DONE),)))

        assert not counts


async def test_the_allowances_of_namespaces_stay_within_the_brokers_limit():
    async with running_engine(settings=EngineSettings(queue_depth_threshold=130)) as engine:
        shop, blog = [await add_namespace(engine, name, 50, 130) for name in ("shop", "blog")]
        (in_shop,), (in_blog,) = await shop.start(1), await blog.start(1)
        await shop.send(50)
        await blog.send(50)
        await shop.send(20, in_shop)

        await blog.refuses(11, in_blog)
        await blog.send(10, in_blog)

        await shop.refuses(1, in_shop)
        await blog.refuses(1, in_shop)
