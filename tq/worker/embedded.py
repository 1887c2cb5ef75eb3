"""The public API for running a worker inside another program's event loop."""

from tq.model.parsing import Address
from tq.worker.link.connection import ConnectOptions
from tq.worker.runtime import EXIT_OK, EXIT_REFUSED, Worker, WorkerOptions

__all__ = ["EXIT_OK", "EXIT_REFUSED", "Address", "ConnectOptions", "Worker", "WorkerOptions"]
