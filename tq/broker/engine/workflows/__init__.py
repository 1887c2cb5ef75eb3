"""Requests that submit, advance and read workflows."""
