"""Helpers for an integration that converts arguments by their annotations."""

from tq.app.values.annotations import signature_of, underlying
from tq.app.values.classes import ValueTypes
from tq.app.values.generics import bare, function_hints
from tq.app.values.json_arguments import JsonArguments
from tq.app.values.records import hints_by_key, is_record, is_root_model, is_typed_dict

__all__ = [
    "JsonArguments",
    "ValueTypes",
    "bare",
    "function_hints",
    "hints_by_key",
    "is_record",
    "is_root_model",
    "is_typed_dict",
    "signature_of",
    "underlying",
]
