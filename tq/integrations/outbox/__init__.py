"""What the transactional outboxes for Django and SQLAlchemy share."""
