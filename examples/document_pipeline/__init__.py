"""A workflow that indexes a document's pages in parallel and waits for approval. See docs/workflows.md."""
