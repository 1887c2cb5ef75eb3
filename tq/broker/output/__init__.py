"""The account of buffered output, which both the API servers and the engine use."""
