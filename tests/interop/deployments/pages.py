"""Reads the commands of a guide."""

import re

from tests.support.paths import ROOT


def blocks_under(heading, page):
    """Return the code blocks between a heading and the next one. `page` is a name or a path."""
    text = (ROOT / "docs/operations" / page).read_text()
    _, section = re.split(rf"^##+ {re.escape(heading)}\n", text, flags=re.MULTILINE)
    section = re.split(r"^##+ ", section, flags=re.MULTILINE)[0]
    return re.findall(r"^```\w*\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
