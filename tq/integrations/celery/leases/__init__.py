"""The lease of a received message, from delivery to outcome. Both kinds of worker use it."""
