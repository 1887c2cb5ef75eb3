"""Points an App that was created on import at a broker that was started later."""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from unittest.mock import patch

from tq import App, Client


@contextmanager
def connected(app: App, addresses: str) -> Iterator[Client]:
    """Send the App's tasks to `addresses` during the block, and yield its client."""
    with patch.dict(os.environ, TQ_BROKER_ADDR=addresses), closing(app):
        yield app.client
