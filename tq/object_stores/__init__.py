"""Reaches the object stores that hold large values and backups."""
