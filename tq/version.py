"""The release version."""

VERSION = "0.9.0"
