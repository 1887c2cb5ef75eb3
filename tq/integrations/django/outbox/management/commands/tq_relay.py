"""`manage.py tq_relay`: runs the outbox relay."""

import signal
from argparse import ArgumentParser
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import Error, OperationalError, connections, reset_queries

from tq import BadRequest
from tq.clock import sleep_interruptibly
from tq.integrations.django.connections import discard_connections
from tq.integrations.django.database_setting import database_alias
from tq.integrations.django.outbox import storage
from tq.integrations.django.outbox.relay import Relay, log
from tq.integrations.django.project import project_app
from tq.integrations.outbox.databases import SCHEMAS_OF_TABLE
from tq.integrations.outbox.relay import PAUSE_S, poll_interval_s

BURST_FAILURES_MAX = 5
"""Consecutive deadlocks, lock timeouts or lost connections after which `--burst` gives up."""
BURST_WAIT_S = 30.0
"""How long `--burst` waits for rows that another relay holds. It exceeds the timeouts of a submit."""


class Command(BaseCommand):
    help = "Submit the tasks in the outbox to the broker. Any number of relays may run."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--interval", default="100ms", help="Time between polls of an empty outbox.")
        parser.add_argument(
            "--burst", action="store_true", help="Stop when no row is due. Exits with 1 if any rows remain."
        )

    def handle(self, *args: str, **options: Any) -> None:
        try:
            interval_s = poll_interval_s(options["interval"], "--interval")
        except BadRequest as error:
            raise CommandError(error.text) from None
        project_app()  # reports a wrong TQ_APP now, not at the first task
        with suppress(Error):  # the relay reports it
            _report_other_schemas()
        if options["burst"]:
            relay = Relay(monotonic=lambda: 0.0)  # pauses never end, so the loop does
            _run_until_done(relay, interval_s)
        else:
            relay = Relay()
            _run_until_signal(relay, interval_s)
        if options["verbosity"]:
            self.stdout.write(f"Tasks submitted: {relay.submitted}")
        if options["burst"] and (remaining := storage.rows().count()):
            raise CommandError(f"tasks still in the outbox: {remaining}")


def _report_other_schemas() -> None:
    connection, table = connections[database_alias()], storage.rows().model._meta.db_table
    if connection.vendor != "postgresql" or not connection.get_autocommit():
        return
    with connection.cursor() as cursor:
        query = f"{SCHEMAS_OF_TABLE} AND relname = %s AND NOT pg_table_is_visible(pg_class.oid) LIMIT 1"
        cursor.execute(query, [table])
        for (schema,) in cursor.fetchall():
            log.warning(
                "this relay does not read %s in the schema %r; with a schema per tenant, migrate tq_outbox "
                "only in a shared schema that is on every search_path, or run a relay for each schema",
                table,
                schema,
            )


def _run_until_done(relay: Relay, interval_s: float) -> None:
    """Relay until the outbox is empty. Raises CommandError if the database keeps failing."""
    failures, waited_s = 0, 0.0
    while waited_s < BURST_WAIT_S:
        try:
            if relay.run_batch():
                waited_s = 0.0
            elif relay.has_rows_to_wait_for():
                # Another relay holds them, which can only be polled.
                sleep_interruptibly(min(interval_s, PAUSE_S))
                waited_s += min(interval_s, PAUSE_S)
            else:
                return
            failures = 0
        except Error as error:
            failures += 1
            can_retry = (
                isinstance(error, OperationalError) and not connections[database_alias()].in_atomic_block
            )
            if not can_retry or failures == BURST_FAILURES_MAX:
                raise CommandError(f"cannot relay the outbox: {error}") from error
            _recover(error)
            sleep_interruptibly(PAUSE_S)


def _recover(error: Error) -> None:
    log.warning("cannot read the outbox; retrying in %.0f s: %s", PAUSE_S, error)
    discard_connections()


def _run_until_signal(relay: Relay, interval_s: float) -> None:
    # Not an Event: setting one from a signal handler can deadlock with its `wait`.
    signals: SimpleQueue[int] = SimpleQueue()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: signals.put(received))
    while True:
        reset_queries()
        try:
            wait_s = 0.0 if relay.run_batch() else interval_s
        except Error as error:
            _recover(error)
            wait_s = PAUSE_S
        with suppress(Empty):
            signals.get(timeout=wait_s)
            return
