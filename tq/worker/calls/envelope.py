"""Packs a batch into one delivery and one result, so that every executor runs it like a single task."""

from collections.abc import Sequence
from typing import cast

import msgpack

from tq.messages import Delivery
from tq.worker.results import FAILURES, AttemptResult

_PREFIX = b"\xc1batch"
"""The bytes that begin a packed batch. Neither msgpack nor JSON can start with them."""


def pack_batch(items: Sequence[Delivery]) -> Delivery:
    """Pack a batch's items into one delivery, which the handler's context describes.

    It has the first item's id, the shortest timeout, the highest attempt and token, and the metadata that
    all items share.
    """
    first = items[0]
    metadata = first.metadata
    for item in items:
        if metadata and item.metadata != metadata:
            metadata = dict(metadata.items() & item.metadata.items())
    return first._replace(
        payload=_PREFIX + msgpack.packb(items),
        token=max([item.token for item in items]),
        attempt=max([item.attempt for item in items]),
        timeout_ms=min([item.timeout_ms for item in items]),
        metadata=metadata,
        is_prefetched=False,
    )


def unpack_batch(payload: bytes) -> list[Delivery] | None:
    """Return the items, or None if this is the payload of a single item."""
    if not payload.startswith(_PREFIX):
        return None
    return list(map(Delivery._make, msgpack.unpackb(memoryview(payload)[len(_PREFIX) :])))


def pack_results(overall: AttemptResult, results: Sequence[AttemptResult | None]) -> AttemptResult:
    """Pack the results of a batch's items.

    `overall` says how the handler itself ended. It also gets a pause if any item asks for one.

    A result of None means that the call failed, and that any item may be the cause.
    """
    pause = next((each.pause for each in results if each and each.pause), "")
    return overall._replace(result=cast("bytes", msgpack.packb(results)), pause=pause)


def unpack_results(result: AttemptResult, count: int) -> tuple[list[AttemptResult | None], AttemptResult]:
    """Return each item's result, and the shared one that applies where that is None.

    The failed ones get the batch's logs.

    A batch that was stopped or crashed has the same result for all.
    """
    if not result.result:
        return [None] * count, result if result.cause in FAILURES else result._replace(logs="")
    rows = msgpack.unpackb(result.result, use_list=False)
    results = [row and AttemptResult._make(row) for row in rows]
    if result.logs:
        results = [
            each._replace(logs=result.logs) if each and each.cause in FAILURES else each for each in results
        ]
    return results, result._replace(result=b"", pause="")
