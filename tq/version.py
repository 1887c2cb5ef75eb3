"""The release version."""

VERSION = "0.7.0"
