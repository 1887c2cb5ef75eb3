"""Serializes a value within a size limit, and refuses any part that would not be restored as it is."""

import sys
from collections.abc import Callable, Iterable
from enum import Enum
from itertools import chain
from typing import Any

from msgpack import ExtType, Packer

from tq.app.values.classes import ValueTypes
from tq.app.values.serialization import DEPTH_MAX, FROZEN_TAG, FROZENDICT, TUPLE_TAG, encode_value
from tq.model.payloads import Tag

EXCEPTION_TAG = ExtType(Tag.OBJECT, b"tq:Exception")
"""The msgpack tag that marks an exception inside a value."""
_SIZED = (str, bytes, bytearray, list, tuple, dict, set, frozenset, FROZENDICT or dict)
_SECRET_CLASS = b"pydantic.types:Secret"


class TooLarge(Exception):
    """A value does not fit into the bytes that are left."""


class Unserializable(Exception):
    """A value has a part that cannot be saved. The argument is the name of that part's class."""


class BoundedPacker:
    """Serializes one value, in time and memory that are in proportion to `bytes_max`."""

    def __init__(
        self,
        types: ValueTypes,
        bytes_max: int,
        *,
        check_text: Callable[[str | bytes | None], object],
        save_exception: Callable[[BaseException, int], object],
    ) -> None:
        """Prepare to serialize. An exception of a callback ends the serialization.

        check_text: sees each text in the value, and None for a value whose class declares it a secret.
        save_exception: turns an exception into plain data of at most the given size.
        """
        self.packed = bytearray()
        self.has_exceptions = False
        self._types = types
        self._bytes_max = bytes_max
        self._check_text = check_text
        self._save_exception = save_exception
        self._packer = Packer(buf_size=256)

    def add(self, value: Any, depth_left: int = DEPTH_MAX) -> None:
        """Append a value to `packed`. Raises TooLarge or Unserializable."""
        cls = type(value)
        size = value.nbytes if cls is memoryview else len(value) if issubclass(cls, _SIZED) else 0
        if size > self._bytes_max - len(self.packed) or not depth_left:
            raise TooLarge
        if value is None or cls in (bool, float) or (cls is int and -(2**63) <= value < 2**64):
            self._write(self._packer.pack(value))
        elif cls in (str, bytes, bytearray, memoryview, ExtType):
            self._add_text(value)
        elif cls is list:
            self._add_all(self._packer.pack_array_header(size), value, depth_left)
        elif cls is dict:
            self._add_all(self._packer.pack_map_header(size), chain.from_iterable(value.items()), depth_left)
        elif issubclass(cls, BaseException):
            self.has_exceptions = True
            saved = self._save_exception(value, self._bytes_max - len(self.packed))
            self._write(Packer(unicode_errors="replace").pack([EXCEPTION_TAG, saved]))
        else:
            self.add(self._simpler(value), depth_left - 1)

    def _add_all(self, header: bytes, items: Iterable[object], depth_left: int) -> None:
        self._write(header)
        for item in items:
            self.add(item, depth_left - 1)

    def _add_text(self, value: Any) -> None:
        try:
            self._write(self._packer.pack(value))
        except UnicodeError:
            raise Unserializable("str") from None
        if type(value) is ExtType:
            self._check_text(None if value.data.startswith(_SECRET_CLASS) else value.data)
        else:
            self._check_text(value if type(value) is str else bytes(value))

    def _write(self, data: bytes) -> None:
        self.packed += data
        if len(self.packed) > self._bytes_max:
            raise TooLarge

    def _simpler(self, value: Any) -> object:
        """Convert the outermost level of a value to one that msgpack can encode."""
        cls = type(value)
        if cls is tuple:
            return [TUPLE_TAG, list(value)]
        if cls is FROZENDICT:
            return [FROZEN_TAG, dict(value)]
        try:
            if encoder := self._types.encoder(cls):
                return [encoder[0], encoder[1](value)]
            if issubclass(cls, getattr(sys.modules.get("django.utils.functional"), "Promise", ())):
                return value + ""  # a lazily translated text, as in the errors of Django's validators
            if issubclass(cls, dict):
                return dict(value.items())
            if not issubclass(cls, Enum | tuple):  # these would lose their class and their names
                return list(value) if issubclass(cls, list) else encode_value(self._types, value)
        except Exception as error:  # a registered encoder may raise anything
            raise Unserializable(cls.__name__) from error
        raise Unserializable(cls.__name__)
