"""Generates the files of a deployment for `tq-admin init`."""
