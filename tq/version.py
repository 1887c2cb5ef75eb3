"""The release version."""

VERSION = "0.1.0"
