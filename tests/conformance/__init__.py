"""What the Python and TypeScript SDKs must agree on: vectors, and programs in each language."""
