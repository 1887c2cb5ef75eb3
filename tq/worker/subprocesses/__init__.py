"""The subprocesses that tasks start: finding them, recording how they end, and killing them."""
