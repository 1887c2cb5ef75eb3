"""Warns about add-ons that use `broker_url` as the address of a Redis."""

import logging
import sys
from typing import Any

log = logging.getLogger("tq.celery")


def warn_about_add_ons(app: Any) -> None:
    """Warn of add-ons that would fail in other processes, with an error that names no cause."""
    conf = app.conf
    has_redbeat = "redbeat" in sys.modules or "redbeat" in str(conf.beat_scheduler)
    if has_redbeat and not (conf.get("redbeat_redis_url") or conf.get("REDBEAT_REDIS_URL")):
        log.warning("RedBeat cannot keep its schedule in tq; keep a Redis for it and set redbeat_redis_url")
    has_store = conf.get("singleton_backend_url") or conf.get("singleton_backend_class")
    if "celery_singleton" in sys.modules and not (
        has_store or str(conf.result_backend).startswith("redis://")
    ):
        log.warning(
            "celery-singleton cannot keep its locks in tq; keep a Redis for it and set singleton_backend_url"
        )
