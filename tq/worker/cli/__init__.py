"""The parts of the `tq-worker` command. Its entry point is `tq.worker.main`."""
