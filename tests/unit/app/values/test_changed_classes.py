"""A value that another version of its class has sent gets the library's defaults, or is not read."""

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Annotated, NamedTuple
from zoneinfo import ZoneInfo

import attrs
import msgpack
import pydantic
import pytest
from dateutil import tz
from pydantic import Field, PrivateAttr

from tq import App, BadRequest
from tq.app.values.serialization import is_unknown_field, pack_result, unpack_result
from tq.model.payloads import Tag


def read_as(cls, state):
    tag = msgpack.ExtType(Tag.OBJECT, f"earlier:{cls.__qualname__}".encode())
    return unpack_result(msgpack.packb([tag, state]), App()._connection.value_types.including(cls))


@pydantic.dataclasses.dataclass
class PydanticRecord:
    cents: int
    plain: int = Field(2)
    made: list[int] = Field(default_factory=list)
    derived: int = Field(default_factory=lambda data: data["cents"] + data["plain"])
    checked: Annotated[int, Field(validate_default=True)] = "7"


class Model(pydantic.BaseModel):
    plain: int = Field(2)
    cents: int
    derived: int = Field(default_factory=lambda data: data["cents"] + data["plain"])
    checked: int = Field("7", alias="Checked", validate_default=True)
    _tries: int = PrivateAttr(3)
    _seen: list[int] = PrivateAttr(default_factory=list)
    _unset: int = PrivateAttr()

    @pydantic.field_validator("checked")
    @classmethod
    def double(cls, value):
        return 2 * value


@attrs.frozen
class AttrsRecord:
    cents: int
    derived: int = attrs.Factory(lambda self: self.cents + 1, takes_self=True)
    converted: tuple = attrs.field(factory=list, converter=tuple)
    both: int = attrs.field(
        default=1, converter=attrs.Converter(lambda x, self: x + self.cents, takes_self=True)
    )


@dataclass
class Record:
    cents: int
    made: list[int] = field(default_factory=list)


@dataclass
class Hooked:
    cents: int

    def __post_init__(self):
        self.euros = self.cents / 100


@dataclass
class Checked:
    cents: int

    def __post_init__(self):
        assert self.cents > 0


class Row(NamedTuple):
    cents: int
    plain: int = 2


CLASSES = pytest.mark.parametrize("cls", [PydanticRecord, Model, AttrsRecord, Record, Hooked, Checked, Row])


@CLASSES
def test_a_new_field_gets_what_the_constructor_gives_it(cls):
    value = read_as(cls, {"cents": 5})

    assert value == cls(cents=5) and repr(value) == repr(cls(cents=5))


@CLASSES
def test_a_field_that_the_class_lacks_is_not_dropped(cls):
    types = App()._connection.value_types.including(cls)
    _, state = msgpack.unpackb(pack_result(cls(cents=5), types))

    with pytest.raises(BadRequest, match=r"'currency'.*removed on purpose") as raised:
        read_as(cls, state | {"currency": "JPY"})
    assert is_unknown_field(raised.value)


def test_attributes_that_are_no_fields_arrive():
    record = Record(5)
    record.note = "kept"
    types = App()._connection.value_types.including(Record).including(Hooked)

    assert unpack_result(pack_result(record, types), types).note == "kept"
    assert vars(unpack_result(pack_result(Hooked(5), types), types)) == vars(Hooked(5))
    assert read_as(Hooked, {"cents": 5, "euros": 0.05}).euros == 0.05  # as release 0.10.0 saves it


@pytest.mark.parametrize("fold", [0, 1])
def test_a_zone_of_dateutil_arrives_as_a_named_one(fold):
    sent = datetime(2030, 10, 27, 2, 30, tzinfo=tz.gettz("Europe/Paris"), fold=fold)

    value = unpack_result(pack_result(sent))

    assert value.tzinfo is ZoneInfo("Europe/Paris") and value.timestamp() == sent.timestamp()
    assert (value - timedelta(14)).timestamp() == (sent - timedelta(14)).timestamp()
