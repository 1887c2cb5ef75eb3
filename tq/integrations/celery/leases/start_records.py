"""At-most-once delivery for tasks without `acks_late`.

tq holds a lease until the task ends, so it delivers the task again after a crash. A record in the key-value
store, with one field per lease, tells the next worker that the task had already started.
"""

import json

from billiard.exceptions import WorkerLostError

from tq import Cause, Client
from tq.integrations.celery.leases.outcomes import Outcome, failure
from tq.messages import Delivery
from tq.model import ids

STARTED_SECONDS = 60 * 86_400
"""How long the record of a start is kept: twice the longest lease."""
ENDED_SECONDS = 86_400
"""How long the record of an end is kept. It outlives the task, because the settle may still be lost."""
TEXT_CHARS_MAX = 200

LOST_TEXT = "the worker was lost while the task ran, and acks_late is not set"
LOST = failure(WorkerLostError(LOST_TEXT))
_FINAL_CAUSES = (Cause.ERROR, Cause.TIMEOUT, Cause.CANCELLED, Cause.FATAL)


class StartRecords:
    def __init__(self, client: Client) -> None:
        self._client = client

    def on_start(self, delivery: Delivery) -> None:
        """Record the start in the background, as Celery sends an early acknowledgement."""
        self._client.kv.put_nowait(_key(delivery), b"", field=str(delivery.token), ttl=STARTED_SECONDS)

    def claim(self, delivery: Delivery) -> Outcome | None:
        """Record the start durably, and return the same as `earlier_outcome`."""
        reply = self._client.kv.put(_key(delivery), b"", field=str(delivery.token), ttl=STARTED_SECONDS)
        return self.earlier_outcome(delivery) if reply.field_count > 1 else None

    def on_end(self, delivery: Delivery, outcome: Outcome) -> None:
        value = json.dumps([outcome.cause, outcome.text[:TEXT_CHARS_MAX]]).encode()
        self._client.kv.put_nowait(_key(delivery), value, field=str(delivery.token), ttl=ENDED_SECONDS)

    def earlier_outcome(self, delivery: Delivery) -> Outcome | None:
        """Return how an earlier, unsettled run ended, which may be LOST, or None if the task may start."""
        records = {int(item.field): item.value for item in self._client.kv.items(_key(delivery))}
        records.pop(delivery.token, None)
        if not records:
            return None
        attempts = self._client.get_task(ids.to_text(delivery.task_id)).attempts
        # A snoozed attempt never started, even if its claim was written.
        snoozed = {each.token for each in attempts if each.cause == Cause.SNOOZED}
        token = max(records.keys() - snoozed, default=0)
        if not token or any(each.token >= token and each.cause in _FINAL_CAUSES for each in attempts):
            return None  # an operator has retried it
        return Outcome(*json.loads(records[token])) if records[token] else LOST


def _key(delivery: Delivery) -> str:
    return f"celery:started:{ids.to_text(delivery.task_id)}"
