"""Declares tasks and their options, and combines their calls into workflows."""
