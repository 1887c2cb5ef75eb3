"""Emitted values against key-value puts."""
