"""Runs a production cluster under load, deploys and failovers, and checks that nothing keeps growing."""
