"""The native backend: batches requests into log entries, applies them and replies."""
