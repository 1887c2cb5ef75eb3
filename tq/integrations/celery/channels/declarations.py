"""Which queues exist, for passive declarations. The broker itself knows a queue only by its tasks."""

from contextlib import suppress

from tq import BadRequest, Client, PermissionDenied, QueueFull, Unsupported
from tq.integrations.celery.channels.exchanges import CALL_SECONDS, Exchanges

KEY = "celery:queues"
"""The key of the declared queues in the key-value store. It has a field for each queue."""
DECLARED, DELETED = b"declared", b"deleted"
DELETED_SECONDS = 30 * 86_400
"""How long a deletion hides the finished tasks and the bindings that its queue leaves behind."""


class Declarations:
    """Records which queues have been declared, to answer passive declarations.

    A queue without a record exists if it shows any use, since an old queue may have none.
    """

    def __init__(self, client: Client, exchanges: Exchanges) -> None:
        self._client = client
        self._exchanges = exchanges

    def declare(self, queue: str) -> None:
        self._record(queue, DECLARED, None)

    def delete(self, queue: str) -> None:
        self._record(queue, DELETED, DELETED_SECONDS)

    def exists(self, queue: str) -> bool:
        """Whether a queue exists, given that it has neither a ready message nor a consumer."""
        try:
            if (record := self._client.kv.get(KEY, field=queue, call_timeout=CALL_SECONDS)) is not None:
                return record == DECLARED
            tasks = self._client.list_tasks(queue=queue, limit=1, call_timeout=CALL_SECONDS)
            return tasks.total > 0 or self._exchanges.has_binding(queue)
        except BadRequest:  # no queue can have this name
            return False
        except PermissionDenied, Unsupported:  # the key or the broker cannot tell
            return True

    def _record(self, queue: str, value: bytes, ttl_s: int | None) -> None:
        """Store a queue's record. A queue works without its record, so a refusal is no error."""
        with suppress(BadRequest, PermissionDenied, QueueFull):
            if self._client.kv.get(KEY, field=queue, call_timeout=CALL_SECONDS) != value:
                self._client.kv.put(KEY, value, field=queue, ttl=ttl_s, call_timeout=CALL_SECONDS)
