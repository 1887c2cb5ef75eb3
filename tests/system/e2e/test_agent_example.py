"""The example of the page on durable agents, as its reader runs it."""

import re
import subprocess
import sys

from tests.support.paths import ROOT

PAGE = (ROOT / "docs" / "agents.md").read_text()
EXAMPLE_SECONDS_MAX = 280


def test_the_example_prints_what_the_page_shows():
    command = [sys.executable, "-m", "examples.agent"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=EXAMPLE_SECONDS_MAX)

    assert done.returncode == 0, done.stdout + done.stderr
    assert f"```text\n{done.stdout}```" in PAGE


def test_the_page_shows_the_code_of_the_examples():
    blocks = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)

    assert any(block in (ROOT / "examples" / "agent" / "tasks.py").read_text() for block in blocks)
