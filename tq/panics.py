"""Lets a handler catch the panic of a Rust library, such as obstore or rocksdict, with its other failures."""

import sys
from typing import cast


def failures() -> type[Exception]:
    """Return the class to catch in `except failures():`, which takes any Exception or a Rust panic.

    A panic is only a BaseException, and each library has a class of its own for it that cannot be imported.
    KeyboardInterrupt, GeneratorExit and a task's stop still pass.
    """
    raised = type(sys.exception())
    return cast("type[Exception]", raised) if raised.__module__ == "pyo3_runtime" else Exception
