"""Runs a task's own `Strategy`, provided that it passes each request on as Celery's default one does.

A strategy that keeps requests and calls the pool itself, as celery-batches does, needs `celery worker`.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from celery.exceptions import ImproperlyConfigured
from celery.worker import strategy

from tq import current
from tq.integrations.celery.tq_worker.node import Node
from tq.integrations.celery.tq_worker.strategy_timer import Receipt, StrategyTimer, pass_on

DEFAULT_STRATEGY = "celery.worker.strategy:default"

log = logging.getLogger("tq.celery")


class Strategy:
    """Passes messages through a Celery task's own strategy.

    Raises ImproperlyConfigured if `tq-worker` cannot run the task's strategy.
    """

    def __init__(self, node: Node, task: Any) -> None:
        self._task = task
        consumer = _Consumer(node)
        self.close = consumer.timer.stop
        try:
            self._handle = task.start_strategy(node.app, consumer)
        except Exception as error:
            raise _unsupported(task, f"it raised {error!r}") from error
        if not consumer.takes_requests:
            raise _unsupported(task, "it runs requests itself")

    def receive(self, message: Any, *, on_ack: Callable[..., None], on_reject: Callable[..., None]) -> Any:
        """Return the request to run, or None if the strategy did not pass one on."""
        receipt = Receipt()
        self._handle(message, None if "task" in message.headers else message.payload, on_ack, on_reject, [])
        return receipt.wait(current().check_cancelled)

    def kept_request(self) -> ImproperlyConfigured:
        return _unsupported(self._task, "it kept the request")


def has_own_strategy(task: Any) -> bool:
    """Whether the task names another strategy, or an add-on has replaced the default one."""
    default = strategy.default
    is_patched = hasattr(default, "__wrapped__") or getattr(default, "__module__", "") != strategy.__name__
    return is_patched or bool(task.Strategy != DEFAULT_STRATEGY)


def check_strategies(node: Node, queues: Sequence[str], *, has_children: bool) -> None:
    """Raise ImproperlyConfigured if a task that cannot run here is routed to one of this worker's queues."""
    for task in filter(has_own_strategy, list(node.app.tasks.values())):
        try:
            Strategy(node, task).close()
        except ImproperlyConfigured as error:
            if (queue := _queue_of(node.app, task)) in queues:
                raise ImproperlyConfigured(
                    f"{error}, and leave its queue {queue!r} out of --queues"
                ) from None
            log.warning("%s; a call that reaches this worker becomes a dead letter", error)
        else:
            if has_children and task.Strategy != DEFAULT_STRATEGY:
                log.warning(
                    "the Strategy of the task %s runs in each child process, so any state that it keeps is "
                    "not shared; if it keeps state, pass --kind thread or use `celery worker`",
                    task.name,
                )


class _Consumer:
    """Stands in for Celery's consumer, with the parts that the default strategy uses.

    The broker has waited for the ETA, and the runner limits rates.
    """

    connection_errors = ()
    disable_rate_limits = True
    apply_eta_task = staticmethod(pass_on)
    _limit_task = _limit_post_eta = None

    def __init__(self, node: Node) -> None:
        self.takes_requests = False
        self.app, self.hostname, self.controller = node.app, node.hostname, node
        self.event_dispatcher = node.event_dispatcher
        self.task_buckets: dict[str, None] = defaultdict(lambda: None)
        self.pool = SimpleNamespace(apply_async=None)
        self.qos = SimpleNamespace(increment_eventually=lambda: None)
        self.timer = StrategyTimer()

    @property
    def on_task_request(self) -> Callable[[Any], None]:
        self.takes_requests = True
        return pass_on


def _queue_of(app: Any, task: Any) -> str | None:
    """Return the queue of a call without arguments or options, if the application's routers can tell."""
    options = {
        name: value for name in ("queue", "exchange", "routing_key") if (value := getattr(task, name, None))
    }
    try:
        return str(app.amqp.router.route(options, task.name, (), {}, task)["queue"].name)
    except Exception:  # noqa: BLE001  a router may need the arguments
        return None


def _unsupported(task: Any, reason: str) -> ImproperlyConfigured:
    name = getattr(task.Strategy, "__qualname__", task.Strategy)
    return ImproperlyConfigured(
        f"tq-worker cannot run the task {task.name}, whose Strategy is {name}: {reason}; "
        "serve the task with `celery worker`"
    )
