"""The deterministic state machine that every node applies the log to."""
