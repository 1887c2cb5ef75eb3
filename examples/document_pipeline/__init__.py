"""A multi-tenant service that indexes documents and bills for them.

See docs/examples/reference-application.md.
"""
