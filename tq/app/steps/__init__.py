"""The implementation of `ctx.step`, `ctx.sleep`, `ctx.call` and their relatives; see `tq/app/DESIGN.md`."""

from tq.app.steps.exchanges import POSTPONE_MS, REQUEST_TRIES_MAX

__all__ = ["POSTPONE_MS", "REQUEST_TRIES_MAX"]
