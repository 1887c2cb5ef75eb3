"""`make chaos-app`: examples/document_pipeline under faults. See docs/examples/reference-application.md."""
