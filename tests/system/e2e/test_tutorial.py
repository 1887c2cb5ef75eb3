"""Follow docs/guide/tutorial.md as printed, after the installation, and compare each output."""

from urllib.request import urlopen

from lab.processes import wait_until
from tests.support.waiting import DEADLINE_S
from tests.system.e2e.newcomer import Block, Newcomer, blocks_of
from tq import Client

INSTALL, CHANGE_DIRECTORY, *STEPS = blocks_of("docs/guide/tutorial.md")


def test_the_tutorial_installs_as_the_readme_does():
    assert blocks_of("README.md")[1].text.splitlines()[0] == INSTALL.text.splitlines()[0]
    assert INSTALL.text.endswith("../tq-tutorial/.venv ./packaging/sdk\n")
    assert CHANGE_DIRECTORY.text.startswith("cd ../tq-tutorial\n")


def test_every_step_prints_what_the_page_shows(tmp_path):
    with Newcomer(tmp_path) as newcomer:
        outputs = follow(STEPS, newcomer)
        with urlopen(f"http://{newcomer.rest}/", timeout=DEADLINE_S) as dashboard:
            assert dashboard.headers.get_content_type() == "text/html"

    tests, admin = outputs
    assert "2 passed" in tests
    assert "nothing to charge" in admin
    assert "acme" in admin


def follow(blocks: list[Block], newcomer: Newcomer) -> list[str]:
    """Check each Python example against the `text` block after it, and return the outputs of the commands."""
    outputs, is_started = [], False
    for block, following in zip(blocks, [*blocks[1:], Block("", "")], strict=True):
        if block.file_name:
            newcomer.append(block)
        elif block.language == "python":
            assert newcomer.paste(block.text) == (following.text if following.language == "text" else "")
        elif block.text.startswith("tq-worker"):
            if is_started:
                wait_until_the_order_waits(newcomer)
            newcomer.start_dev(block.text)
            is_started = True
        elif block.language != "text":
            outputs.append(newcomer.shell(block.text.removeprefix("pip install pytest\n")))
    return outputs


def wait_until_the_order_waits(newcomer: Newcomer) -> None:
    with Client(newcomer.address) as client:
        wait_until(
            lambda: client.list_tasks(awaited_signal="shipped").tasks or None,
            DEADLINE_S,
            what=lambda: "no task waits for the signal",
            every=0.05,
        )
