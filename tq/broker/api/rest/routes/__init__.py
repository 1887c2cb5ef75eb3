"""The REST endpoints, by resource."""
