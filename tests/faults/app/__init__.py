"""`make chaos-app`: examples/document_pipeline under faults. See docs/reference-application.md."""
