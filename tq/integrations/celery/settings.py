"""Names the Celery settings that have no effect on tq."""

import logging
from typing import Any

from celery.exceptions import ImproperlyConfigured

from tq.integrations.celery.add_ons import warn_about_add_ons
from tq.integrations.celery.queue_order import STRATEGY_OPTION, warn_of_unknown_strategy
from tq.integrations.celery.setting_table import Treatment, is_set, notes_of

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
    for name, remedy in notes_of(Treatment.TRANSPORT_WARNING).items():
        if is_set(conf, name) and name != "broker_transport_options":  # its warning names the options
            log.warning("tq ignores %s: %s", name, remedy)
    if conf.task_protocol == 1:
        log.warning("task_protocol = 1 hides names, ids and ETAs from the tq broker; use protocol 2")
    given = conf.broker_transport_options or {}
    if options := sorted(set(given).difference(PREFIX_OPTIONS, [STRATEGY_OPTION])):
        log.warning("tq ignores broker_transport_options: %s", ", ".join(options))
    warn_of_unknown_strategy(given)
    for queue in app.amqp.queues.values():
        limits = ("expires", "message_ttl", "max_length", "max_length_bytes")
        ignored = [name for name in limits if getattr(queue, name)]
        ignored += sorted((queue.queue_arguments or {}).keys() - PRIORITY_ARGUMENTS)
        if ignored:
            log.warning("tq ignores these options of queue %r: %s", queue.name, ", ".join(ignored))
