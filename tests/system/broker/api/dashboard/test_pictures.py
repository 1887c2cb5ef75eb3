"""docs/images has the screenshots that `make pictures` takes, and the dashboard's page shows them all."""

import re
import struct

from tests.support.paths import ROOT
from tests.system.broker.api.dashboard.pictures import HEIGHT_MIN, PAGES, TALL, WINDOW

DOCS = ROOT / "docs"
PNG = b"\x89PNG\r\n\x1a\n"


def test_every_page_has_a_picture_and_the_documentation_shows_it() -> None:
    committed = {path.name: path.read_bytes() for path in (DOCS / "images").glob("dashboard-*")}
    shown = re.findall(
        r"!\[.+\]\(\.\./images/(dashboard-\w+\.png)\)", (DOCS / "operations/dashboard.md").read_text()
    )

    assert set(committed) == set(shown) == {f"dashboard-{name}.png" for name in PAGES}
    for image in committed.values():
        signature, width, height = struct.unpack_from(">8s8xII", image)
        assert (signature, width) == (PNG, WINDOW["width"])
        assert HEIGHT_MIN <= height <= TALL
