"""The `tq-worker` process, which runs the tasks of an App."""
