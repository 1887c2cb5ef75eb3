"""The stored form of an offloaded value, for tests that need no object store."""

import msgpack

from tq.model.payloads import OFFLOADED_PREFIX


def reference(size, *, is_call=False):
    return OFFLOADED_PREFIX + msgpack.packb([bytes(32), size, is_call])
