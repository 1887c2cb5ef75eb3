"""For an integration that converts arguments by their annotations."""

from tq.app.values.annotations import class_hints, signature_of, underlying
from tq.app.values.classes import ValueTypes
from tq.app.values.generics import bare, function_hints
from tq.app.values.json_arguments import JsonArguments

__all__ = [
    "JsonArguments",
    "ValueTypes",
    "bare",
    "class_hints",
    "function_hints",
    "signature_of",
    "underlying",
]
