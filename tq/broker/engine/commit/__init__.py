"""The path of a write: from a proposed command, through the log, to the store."""
