"""A received message."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import kombu.message

from tq.integrations.celery.leases.outcomes import failure
from tq.integrations.celery.messages.envelope import Envelope

if TYPE_CHECKING:
    from tq.integrations.celery.leases.lease import Lease


class Message(kombu.message.Message):  # type: ignore[misc]
    """A kombu message from tq. Its delivery tag is its lease, or None if it came from a topic."""

    def __init__(self, envelope: Envelope, channel: object, lease: Lease | None = None) -> None:
        super().__init__(
            envelope.body,
            delivery_tag=lease,
            content_type=envelope.content_type,
            content_encoding=envelope.content_encoding,
            delivery_info={
                "exchange": envelope.exchange,
                "routing_key": envelope.routing_key,
                "redelivered": lease is not None and lease.delivery.attempt > 1,
            },
            properties=envelope.properties,
            headers=envelope.headers,
            channel=channel,
        )
        if self.errors:
            self._record(self.errors[0][1])

    def decode(self) -> Any:
        try:
            return super().decode()
        except Exception as error:
            self._record(error)
            raise

    def _record(self, error: BaseException) -> None:
        """Record a decoding error.

        Celery acknowledges a message that it cannot decode. It must become a dead letter instead.
        """
        if self.delivery_tag is not None:
            self.delivery_tag.record(failure(error))
