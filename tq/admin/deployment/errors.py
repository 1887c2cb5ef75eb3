"""The error of `tq-admin init`."""


class InitFailed(Exception):
    """Raised if `tq-admin init` cannot continue. The message names the cause and the remedy."""
