"""tq-broker with the short intervals of these tests."""

from __future__ import annotations

import sys
from functools import partial
from unittest.mock import patch

from tests.system.broker.stackduck.pace import PACE
from tq.broker.main import main
from tq.broker.stackduck.backend import backend

if __name__ == "__main__":
    # Not a setting, because brokers that share the stores must agree on it.
    with patch.object(backend, "Settings", partial(backend.Settings, intervals=PACE)):
        sys.exit(main())
