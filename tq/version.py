"""The release version."""

VERSION = "0.8.0"
