"""The release version."""

VERSION = "0.5.0"
