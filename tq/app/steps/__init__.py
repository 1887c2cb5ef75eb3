"""Durable steps: the implementation of `ctx.step`, `ctx.sleep`, `ctx.call` and their relatives."""

from tq.app.steps.exchanges import POSTPONE_MS, REQUEST_TRIES_MAX, StepApp
from tq.app.steps.runner import Steps

__all__ = ["POSTPONE_MS", "REQUEST_TRIES_MAX", "StepApp", "Steps"]
