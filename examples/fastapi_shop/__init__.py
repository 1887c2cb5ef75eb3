"""A FastAPI and SQLAlchemy application that creates invoices in tq tasks. See docs/fastapi.md."""
