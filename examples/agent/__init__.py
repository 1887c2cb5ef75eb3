"""A support agent that survives the kill of its worker: `python -m examples.agent`."""
