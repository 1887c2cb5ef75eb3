"""A step's saved exception names its class as every release does."""

import msgpack
import pytest

import tq
from tq.app.values.encryption import MissingKey
from tq.app.values.exceptions import pack_exception, unpack_exception
from tq.app.values.object_store import ObjectLost
from tq.app.values.without_pydantic import NeedsPydantic


@pytest.mark.parametrize(
    ("cls", "released_name"),
    [
        (tq.DecryptionFailed, "tq.app.encryption:DecryptionFailed"),
        (MissingKey, "tq.app.encryption:MissingKey"),
        (tq.OffloadFailed, "tq.app.object_store:OffloadFailed"),
        (ObjectLost, "tq.app.object_store:ObjectLost"),
        (NeedsPydantic, "tq.app.plain_values:NeedsPydantic"),
    ],
)
def test_a_moved_exception_keeps_its_released_name(cls, released_name):
    types = tq.App()._connection.value_types

    packed, _ = pack_exception(cls("why"), types)

    assert msgpack.unpackb(packed)["type"] == released_name
    assert type(unpack_exception(packed, types)) is cls
