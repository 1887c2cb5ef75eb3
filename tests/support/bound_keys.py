"""An in-memory broker whose API keys are bound to namespaces."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from tq.broker.auth.permissions import AuthCallback, OpenAccess, principal
from tq.protocol.operations import Permission
from tq.testing import memory_broker


class _KeyIsNamespace(OpenAccess):
    def authenticate(self, token: str, verdict: AuthCallback, address: str = "") -> None:
        verdict(principal(token, (Permission.ADMIN,), namespace=token))


@contextmanager
def broker_with_bound_keys() -> Iterator[str]:
    """Yield the address. The key `shop` is bound to the namespace `shop`, and `*` reaches all."""
    with patch.object(memory_broker, "OpenAccess", _KeyIsNamespace), memory_broker.MemoryBroker() as broker:
        yield broker.address
