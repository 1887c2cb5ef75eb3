"""Adapters for Celery, Django, SQLAlchemy, pydantic-ai and rustq."""
