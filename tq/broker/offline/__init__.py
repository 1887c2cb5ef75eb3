"""Tools for a data directory that no broker has open."""
