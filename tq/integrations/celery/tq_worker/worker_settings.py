"""Applies Celery's worker settings to `tq-worker`, and names those that it cannot follow."""

import logging
from typing import Any

from celery import signals
from celery.app.defaults import DEFAULTS
from celery.exceptions import ImproperlyConfigured
from celery.utils.nodenames import worker_direct
from kombu.common import Broadcast

from tq.integrations.celery.queue_order import strategy_of
from tq.integrations.celery.setting_table import Treatment, is_set, notes_of, row_of
from tq.integrations.celery.tq_worker.log_signals import redirection_level
from tq.model.limits import CAPACITY_MAX
from tq.worker.framework import WorkerFlags, WorkerPlan

_POOL_REMEDIES = {
    "prefork": "leave out --kind",
    "processes": "leave out --kind",
    "threads": "pass --kind thread",
    "solo": "pass --concurrency 1",
    "gevent": "pass --kind thread, or use `celery worker`",
    "eventlet": "pass --kind thread, or use `celery worker`",
}

log = logging.getLogger("tq.celery")


def select_queues(app: Any, flags: WorkerFlags, hostname: str) -> None:
    """Select the queues in Celery's registry, where a `celeryd_after_setup` receiver may add more."""
    queues = app.amqp.queues
    for name in flags.queues:
        if name not in queues:
            queues.add(queues.new_missing(name))
    queues.select(flags.queues)
    if app.conf.worker_direct:
        queues.select_add(worker_direct(hostname))


def stated_concurrency(app: Any) -> int | None:
    """Return `worker_concurrency`, which applies unless `--concurrency` is a number."""
    number = _limit(app, "worker_concurrency")
    return number and min(number, CAPACITY_MAX)


def plan_worker(app: Any, flags: WorkerFlags) -> WorkerPlan:
    """Derive the worker's settings from Celery's.

    Raises ImproperlyConfigured if there is no queue to serve.
    """
    selected = app.amqp.queues.consume_from.values()
    if not (queues := [queue.name for queue in selected if not isinstance(queue, Broadcast)]):
        raise ImproperlyConfigured("the application has no queue that tq-worker can serve; pass --queues")
    strategy = strategy_of(app.conf.broker_transport_options)
    if flags.kind == "thread":
        return WorkerPlan("thread", strategy.arrange(queues), queue_order=strategy.order)
    tasks = None if flags.max_tasks else _limit(app, "worker_max_tasks_per_child")
    kibibytes = None if flags.max_memory else _limit(app, "worker_max_memory_per_child")
    size = kibibytes and kibibytes * 1024
    return WorkerPlan("process", strategy.arrange(queues), tasks, size, queue_order=strategy.order)


def warn_about_ignored(app: Any, flags: WorkerFlags) -> None:
    conf, ignored = app.conf, notes_of(Treatment.WARNING)
    del ignored["worker_pool"]  # its remedy depends on the pool and the flags
    for name, flag, is_given in (
        ("worker_max_tasks_per_child", "--max-tasks", flags.max_tasks),
        ("worker_max_memory_per_child", "--max-memory", flags.max_memory),
    ):
        if is_given:
            ignored[name] = f"{flag} applies instead"
        elif flags.kind == "thread":
            ignored[name] = f"--kind thread has no child processes; pass {flag}"
    if stated_concurrency(app) not in (None, flags.concurrency):
        ignored["worker_concurrency"] = "the worker's flags apply instead"
    if flags.kind == "thread":
        ignored["task_soft_time_limit"] = "a soft limit needs a child process; leave out --kind"
    if redirection_level(conf) is None:
        ignored["worker_redirect_stdouts_level"] = "it is not a level of `logging`, so WARNING applies"
    pool = conf.worker_pool
    if not ((pool == "threads" and flags.kind == "thread") or (pool == "solo" and flags.concurrency == 1)):
        ignored["worker_pool"] = _POOL_REMEDIES.get(pool, "a pool class needs `celery worker`")
    for name, remedy in ignored.items():
        if is_set(conf, name):
            log.warning("tq-worker ignores %s = %r: %s", name, conf.get(name), remedy)
    for name in DEFAULTS:
        if row_of(name) is None and is_set(conf, name):  # its value could be a secret
            log.warning("tq-worker may ignore %s: the setting is newer than this release of tq", name)
    if signals.user_preload_options.receivers:
        log.warning(
            "tq-worker does not send user_preload_options: it has none of the `celery` command's options"
        )
    for queue in app.amqp.queues.consume_from.values():
        if isinstance(queue, Broadcast):
            log.warning("tq-worker does not serve the Broadcast queue %r; use `celery worker`", queue.alias)


def _limit(app: Any, name: str) -> int | None:
    """Read a numeric limit from Celery's settings.

    A value that is not a positive number is ignored with a warning. Text may come from the environment.
    """
    if not (value := app.conf.get(name)):
        return None
    try:
        if (number := int(value)) > 0:
            return number
    except TypeError, ValueError, OverflowError:
        pass
    log.warning("tq-worker ignores %s = %r: it must be a positive number", name, value)
    return None
