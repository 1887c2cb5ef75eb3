"""What tasks write to stdout and stderr."""
