"""Makes `tq://` a kombu transport.

kombu has no entry points for transports, but it loads the `kombu.serializers` group when it is imported. That
happens whether or not the program uses tq, so this module adds one lazy alias and does nothing else.
"""

from contextlib import suppress

SERIALIZER = (None, None, "application/x-tq")
"""The value of the entry point: a serializer that has neither an encoder nor a decoder."""

with suppress(ImportError):
    from kombu.transport import TRANSPORT_ALIASES

    TRANSPORT_ALIASES.setdefault("tq", "tq.integrations.celery.transport:Transport")
