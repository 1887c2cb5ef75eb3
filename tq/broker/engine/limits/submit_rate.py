"""A namespace's limit on how fast callers submit tasks. Each leader starts with a full bucket."""

from collections.abc import Callable
from functools import partial

from tq.broker.backend import Handler, HandlerTable, Peer, ReplyCallback
from tq.broker.token_bucket import Bucket
from tq.errors import RateLimited
from tq.messages import NamespaceSettings, Submit, SubmitWorkflow
from tq.model.parsing import format_rate


class SubmitRate:
    def __init__(self, namespace: str, settings: NamespaceSettings, monotonic_ms: Callable[[], int]) -> None:
        """Create a namespace's limit. `settings.submit_limit` must not be 0."""
        limit, period_ms = settings.submit_limit, settings.submit_period_ms
        self._monotonic_ms = monotonic_ms
        self._bucket = Bucket(limit * 1000 / period_ms, monotonic_ms(), burst=limit)
        self._text = (
            f"the namespace {namespace!r} is over its submit rate of {format_rate(limit, period_ms)}; submit"
            f" later or run `tq-admin namespaces set {namespace} --submit-rate RATE`"
        )

    def guard(self, handlers: HandlerTable) -> HandlerTable:
        """Return the handlers with this limit in front of those that submit."""
        return handlers | {each: partial(self._handle, handlers[each]) for each in (Submit, SubmitWorkflow)}

    def _handle(
        self, handler: Handler, peer: Peer, request: Submit | SubmitWorkflow, on_reply: ReplyCallback
    ) -> None:
        cost = _cost(request)
        if cost and (wait_ms := self._bucket.take(cost, self._monotonic_ms())):
            on_reply(RateLimited(self._text, retry_after_ms=wait_ms))
        else:
            handler(peer, request, on_reply)


def _cost(request: Submit | SubmitWorkflow) -> int:
    """Return what a request counts against the limit.

    A workflow's first part pays for all. A running task's calls are free, so that it can finish.
    """
    if isinstance(request, Submit):
        return len(request.tasks)
    return 0 if request.offset or request.caller is not None else request.total
