"""Chains and groups as plain data: their tree, and the values that pass between their members."""
