"""The figures and generated parts of the manual's benchmark pages."""

import pytest

from benchmarks import performance
from benchmarks.pages import END, replace_generated, rounded
from benchmarks.peers import report
from tests.support.paths import ROOT


def test_figures_have_two_significant_digits():
    shown = [rounded(value) for value in (24_029, 467, 99.6, 9.96, 1.04, 0.456)]
    assert shown == ["24,000", "470", "100", "10", "1.0", "0.46"]


@pytest.mark.parametrize(
    ("name", "begin"),
    [
        ("project/benchmarks", report.BEGIN),
        *(
            ("operations/performance", performance.BEGIN.format(section=name))
            for name in performance.SECTIONS
        ),
    ],
)
def test_a_run_replaces_only_the_generated_part_of_the_page(name, begin):
    page = (ROOT / "docs" / f"{name}.md").read_text()
    updated = replace_generated(replace_generated(page, begin, "stale figures"), begin, "new figures")
    assert "new figures" in updated and "stale figures" not in updated
    before, _, rest = page.partition(begin)
    generated, _, after = rest.partition(END)
    assert updated.startswith(before) and updated.endswith(after)
    assert "<!--" not in generated
    with pytest.raises(ValueError, match="must contain"):
        replace_generated("# No markers", begin, "figures")
