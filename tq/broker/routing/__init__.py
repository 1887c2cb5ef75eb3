"""Decides which node handles a request, and forwards requests to the leader."""
