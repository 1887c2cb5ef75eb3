"""The list of alerts of one namespace."""
