"""The error of `tq-admin init`."""


class InitFailed(Exception):
    """The message names the cause and the remedy."""
