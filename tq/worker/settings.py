"""Converts the `worker` configuration section to runtime options."""

from __future__ import annotations

import ssl
from typing import cast

from tq.app.app import App
from tq.app.definition import Kind
from tq.client.routing import parse_addresses
from tq.client.tls import client_context
from tq.config import WorkerSection
from tq.worker.connection import ConnectOptions
from tq.worker.runtime import WorkerOptions


def worker_options(section: WorkerSection, app_path: str) -> WorkerOptions:
    return WorkerOptions(
        concurrency=section.concurrency,
        kind=cast("Kind", section.kind),
        queues=section.queues,
        worker_id=section.worker_id or "",
        heartbeat_ms=round(section.heartbeat_interval_secs * 1000),
        grace_s=section.graceful_shutdown_timeout_secs,
        burst=section.burst,
        app_path=app_path,
        metrics_port=section.metrics_port,
    )


def connect_options(section: WorkerSection, app: App) -> ConnectOptions:
    """Use the worker's connection settings, falling back to the App's for any that are unset.

    Raises BadRequest for an invalid address or certificate.
    """
    own = app.dialing()
    tls = _tls(section) or own["tls"]
    return ConnectOptions(
        parse_addresses(section.broker_addrs or own["addresses"]),
        section.api_key or own["api_key"] or "",
        client_context() if tls is True else tls or None,
    )


def _tls(section: WorkerSection) -> ssl.SSLContext | None:
    if not (section.tls or section.tls_ca or section.tls_insecure or section.tls_cert):
        return None
    return client_context(
        section.tls_ca, insecure=section.tls_insecure, cert=section.tls_cert, key=section.tls_key
    )
