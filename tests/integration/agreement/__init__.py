"""One set of scenarios, run under `tq_app` and on a real broker with a real worker."""
