"""Access to StackDuck's Redis keys and PostgreSQL tables."""
