"""A multi-tenant service that indexes documents and bills for them.

See docs/how-to/reference-application.md.
"""
