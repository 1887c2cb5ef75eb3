"""`tests/conformance/vectors/masked_urls.json` has the examples."""

import pytest

from tq.model.masked_urls import mask_urls


@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    "unit",
    [
        "a",
        "/",
        "?",
        "=",
        "=)",
        ":",
        "1",
        "://",
        "://a:",
        "://a:b/",
        "/?a=",
        "@",
        " ",
        "a ",
        ";",
        ";pwd={",
        "&",
        "@a/",
        "a.",
        "/a",
    ],
)
@pytest.mark.parametrize("start", ["", "x://", "x://u:", "/?a=", "x://u:p@", "x://h:1/"])
def test_a_line_of_a_megabyte_takes_linear_time(start, unit):
    """A quadratic search would take hours."""
    line = start + unit * (1_000_000 // len(unit)) + " x://u:SECRET@h/?k=SECRET"

    assert mask_urls(line).endswith("://***@h/?k=***")
