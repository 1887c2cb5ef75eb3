"""The release version."""

VERSION = "0.6.0"
