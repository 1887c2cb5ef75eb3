"""Compares this tree's speed with that of a release."""

RELEASES = {
    "0.10.0": "fac0ae395a4741190fc42cf68fce239461165e64",
}
LAST_RELEASE = list(RELEASES)[-1]
