"""Evidence of why an attempt failed or is stuck: stacks, log lines and how a process died."""
