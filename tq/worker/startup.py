"""Loads the application with the worker's logging and connection, in the worker and in its children."""

import os
import ssl
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from tq.app.app import App
from tq.app.loading import load_app
from tq.app.sending.connection import ConnectionSettings
from tq.client.role import declare_worker_process
from tq.client.tls import TlsFiles, following_context
from tq.model.credentials import masked_repr
from tq.model.parsing import namespace_in, parse_location
from tq.worker.diagnostics.crash_file import install_fault_handler
from tq.worker.output.capture import application_logging

INDEX_VARIABLE = "TQ_PROCESS_INDEX"
"""The environment variable that numbers a worker's processes, so an App can pick a GPU or port on import."""


class StartupSettings(NamedTuple):
    """The settings that children inherit. Sent over a pipe, to keep the API key out of `ps`."""

    app_path: str
    log_level: str
    log_format: str
    broker_addrs: Sequence[str]
    api_key: str | None
    tls: bool
    tls_ca: str | None
    tls_insecure: bool
    tls_cert: str | None
    tls_key: str | None
    keep_task_logs: bool = True
    uses_fault_handler: bool = True
    has_metrics: bool = False
    tracks_subprocesses: bool = True

    def __repr__(self) -> str:
        return masked_repr(self)

    def load_app(self) -> App:
        """Import the App from the working directory and set up logging. Call once per process."""
        with self.loading_app() as app:
            return app

    @contextmanager
    def loading_app(self) -> Iterator[App]:
        """Load the App for a block that counts as part of the import, and so may configure `logging`."""
        declare_worker_process()
        if self.uses_fault_handler:
            install_fault_handler()
        sys.path.insert(0, os.getcwd())
        with application_logging(self.log_level, self.log_format):
            yield load_app(self.app_path)

    def share_connection(self, app: App) -> ConnectionSettings:
        """Resolve the worker's connection, with the App's as the fallback, and make the App use it.

        Raises BadRequest for an invalid certificate.
        """
        own = app.dialing()
        settings = ConnectionSettings(
            addresses=self._addresses(own["addresses"]),
            api_key=self.api_key or own["api_key"],
            tls=self.tls_context() or own["tls"],
        )
        app._follow_worker(settings, is_overridden=bool(self.broker_addrs))
        return settings

    def _addresses(self, own: str | Sequence[str]) -> str | Sequence[str]:
        """Return the addresses to connect to.

        The worker's addresses replace the App's. If they name no namespace, the App's still applies.
        """
        if not self.broker_addrs:
            return own
        location = parse_location(self.broker_addrs)
        if location.namespace or not (namespace := namespace_in(own)):
            return self.broker_addrs
        return location._replace(namespace=namespace).urls

    def tls_context(self) -> ssl.SSLContext | None:
        if not (self.tls or self.tls_ca or self.tls_insecure or self.tls_cert):
            return None
        return following_context(TlsFiles(self.tls_ca, self.tls_cert, self.tls_key, self.tls_insecure))
