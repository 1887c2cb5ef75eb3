"""tq-broker with the intervals of `pace` that its first argument names."""

import sys
from functools import partial
from unittest.mock import patch

from tests.system.broker.stackduck import pace
from tq.broker.main import main
from tq.broker.stackduck.backend import backend

if __name__ == "__main__":
    intervals = getattr(pace, sys.argv.pop(1))
    # Not a setting, because brokers that share the stores must agree on it.
    with patch.object(backend, "Settings", partial(backend.Settings, intervals=intervals)):
        sys.exit(main())
