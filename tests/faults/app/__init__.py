"""`make chaos-app`: examples/document_pipeline under faults. See tests/README.md."""
