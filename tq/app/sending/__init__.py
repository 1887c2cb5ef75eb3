"""An App's connection, and the handles of what it has sent."""
