"""What `on_exhausted` and `compensate` do below cluster version 6, and when the version rises."""
