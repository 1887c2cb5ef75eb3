"""Helpers for an integration that adds a kind of step."""

from tq.app.steps.keys import function_name
from tq.app.steps.primitives.transactions import TransactionStep, mark_transaction

__all__ = ["TransactionStep", "function_name", "mark_transaction"]
