"""What an integration may use beyond the public API. `.importlinter` keeps it from the App's other modules.

It has a module for each job, so that a program that only sends loads no code of workers or steps.
"""

from tq.app.hints import warn_once, without_cure
from tq.app.interpreter.shared_locks import new_shared_lock

__all__ = ["new_shared_lock", "warn_once", "without_cure"]
