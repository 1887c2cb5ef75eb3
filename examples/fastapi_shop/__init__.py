"""A FastAPI and SQLAlchemy application that creates invoices in tq tasks.

See docs/integrations/sqlalchemy.md.
"""
