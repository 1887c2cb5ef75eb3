"""Reserve ports for servers that need an address before they start, or keep it across a restart.

A port that is looked up and released can be taken by a parallel test before the server binds it.
"""

import socket
import sys

LOOPBACK = "127.0.0.1"
IS_LINUX = sys.platform == "linux"
"""macOS has only one loopback address, and does not let two sockets bind the same address and port."""


class ReservedPort:
    """A port that the kernel will not assign to another socket until `close`.

    A server can bind it explicitly with SO_REUSEADDR. While none listens, connections are refused.
    Outside Linux, the port is released at once.
    """

    def __init__(self, host: str = LOOPBACK) -> None:
        # Bind without listening: SO_REUSEADDR on both sockets then allows an explicit bind.
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind((host, 0))
        self.number: int = self._socket.getsockname()[1]
        self.address = f"{host}:{self.number}"
        if not IS_LINUX:
            self.close()

    def close(self) -> None:
        """Release the port. Idempotent."""
        self._socket.close()

    def __enter__(self) -> ReservedPort:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
