"""The limits on waiting, running and submitted tasks that the leader enforces."""
