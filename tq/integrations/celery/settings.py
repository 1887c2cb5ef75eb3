"""Names the Celery settings that have no effect on tq."""

from __future__ import annotations

import logging
from typing import Any

from celery.exceptions import ImproperlyConfigured

from tq.integrations.celery.add_ons import warn_about_add_ons

IGNORED_SETTINGS = {
    "broker_vhost": "to select a namespace, put its name in the path of broker_url",
    "worker_disable_prefetch": "set worker_prefetch_multiplier = 1 and task_acks_late instead",
    "worker_eta_task_limit": "the broker holds tasks until their ETA",
    "worker_cancel_long_running_tasks_on_connection_loss": "leases survive a reconnect",
}
PREFIX_OPTIONS = ("global_keyprefix", "queue_name_prefix")
"""Transport options that keep applications apart on other brokers. `separation` checks them."""
PRIORITY_ARGUMENTS = frozenset({"x-max-priority", "x-queue-type"})

log = logging.getLogger("tq.celery")


def check_settings(app: Any) -> None:
    """Log a warning for each ignored setting. Raises ImproperlyConfigured for one that cannot work."""
    conf = app.conf
    if str(app.backend_cls or conf.result_backend).startswith("rpc"):
        raise ImproperlyConfigured("result_backend 'rpc://' is not supported; use the tq:// URL instead")
    warn_about_add_ons(app)
    for name, remedy in IGNORED_SETTINGS.items():
        if conf.get(name) not in (None, False, "", "/"):
            log.warning("tq ignores %s: %s", name, remedy)
    if conf.task_protocol == 1:
        log.warning("task_protocol = 1 hides names, ids and ETAs from the tq broker; use protocol 2")
    if options := sorted(set(conf.broker_transport_options or ()).difference(PREFIX_OPTIONS)):
        log.warning("tq ignores broker_transport_options: %s", ", ".join(options))
    for queue in app.amqp.queues.values():
        limits = ("expires", "message_ttl", "max_length", "max_length_bytes")
        ignored = [name for name in limits if getattr(queue, name)]
        ignored += sorted((queue.queue_arguments or {}).keys() - PRIORITY_ARGUMENTS)
        if ignored:
            log.warning("tq ignores these options of queue %r: %s", queue.name, ", ".join(ignored))
