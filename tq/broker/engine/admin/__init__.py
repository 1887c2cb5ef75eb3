"""Operator requests: bulk changes, retention and backups."""
