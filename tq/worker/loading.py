"""The path of `tq.app.loading` until 0.3.0."""

from tq.app.loading import load_app

__all__ = ["load_app"]
