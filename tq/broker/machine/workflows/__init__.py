"""Chains, groups, durable steps and signals. See "Workflows" in `../DESIGN.md`."""
