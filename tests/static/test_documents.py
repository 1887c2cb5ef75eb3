"""What the documents promise exists, and what exists is documented."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

from tests.static.sources import ROOT, name_of, sources, text_of
from tq import errors, limits, messages, task
from tq.broker.api.rest.models.requests import BATCH_TASKS_MAX
from tq.config.models import BrokerSection, PersistenceSection

LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
MAKE_TARGET = re.compile(r"^([a-z-]+):.*## ", re.MULTILINE)


def links_of(path: Path) -> list[str]:
    """The targets inside the repository, without their anchors."""
    targets = (target.partition("#")[0] for target in LINK.findall(text_of(path)))
    return [
        target for target in targets if target and "://" not in target and not target.startswith("mailto:")
    ]


def test_every_link_in_a_document_leads_somewhere() -> None:
    broken = [
        f"{name_of(path)} -> {target}"
        for path in sources("*.md")
        for target in links_of(path)
        if not (path.parent / target).exists()
    ]

    assert not broken


def test_every_page_of_the_documentation_is_in_its_index() -> None:
    index = ROOT / "docs" / "index.md"
    listed = {(index.parent / target).resolve() for target in links_of(index)}
    pages = set(sources("docs/*.md"))

    assert {name_of(page) for page in pages - listed - {index}} == set()


def test_every_message_is_on_the_protocol_page() -> None:
    page = text_of(ROOT / "docs" / "protocol.md")
    names = [
        kind.__name__
        for union in (messages.Request, messages.Reply, messages.Push)
        for kind in get_args(union)
    ]

    assert [name for name in names if not re.search(rf"\b{name}\b", page)] == []


def test_every_error_code_is_on_the_protocol_page() -> None:
    page = text_of(ROOT / "docs" / "protocol.md")

    assert [code for code in errors.BY_CODE if not re.search(rf"\b{code}\b", page)] == []


def test_every_make_target_a_document_names_exists() -> None:
    targets = set(MAKE_TARGET.findall(text_of(ROOT / "Makefile")))
    named = {
        (name_of(path), target)
        for path in sources("*.md")
        for target in re.findall(r"`make ([a-z-]+)", text_of(path))
    }

    assert {pair for pair in named if pair[1] not in targets} == set()


def test_every_target_of_the_makefile_does_something() -> None:
    """A phony target without a rule succeeds silently."""
    makefile = text_of(ROOT / "Makefile")
    phony = re.search(r"^\.PHONY: (.+)$", makefile, re.MULTILINE)
    assert phony is not None
    names = phony[1].split()

    # Either other targets behind the colon, or a recipe below.
    assert [name for name in names if not re.search(rf"(?m)^{name}:(?: +[^ #]|.*\n\t)", makefile)] == []


def test_the_changelog_has_an_unreleased_section() -> None:
    assert "## [Unreleased]" in text_of(ROOT / "CHANGELOG.md")


def test_documented_limits_match_the_code() -> None:
    page = text_of(ROOT / "docs" / "limits.md")
    mib, broker, kept = 1024**2, BrokerSection(), PersistenceSection()
    expected = {
        "Payload": f"{task.PAYLOAD_BYTES_MAX // mib} MiB",
        "Metadata": f"{task.METADATA_BYTES_MAX // 1024} KiB in {limits.METADATA_ITEMS_MAX:,} ",
        "Tasks per submit": f"{limits.BATCH_ITEMS_MAX:,} over TCP, {BATCH_TASKS_MAX:,} over REST",
        "TCP message": f"{limits.FRAME_BYTES_MAX // mib} MiB",
        "Dependencies": f"{task.DEPENDENCIES_MAX:,} per task, {limits.BATCH_DEPENDENCIES_MAX:,} per submit",
        "Names": f"{task.NAME_CHARS_MAX} ",
        "Retries": f"{task.RETRIES_MAX:,} ",
        "Timeout": f"{task.TIMEOUT_MS_MAX // 86_400_000} days",
        "Stored error": f"{task.ERROR_CHARS_MAX:,} ",
        "Waiting tasks": f"{broker.queue_depth_threshold:,}",
        "Connections": f"{broker.max_connections:,} ",
        "Leases per worker": f"{limits.CAPACITY_MAX:,} ",
        "Retention of finished": f"{kept.completed_task_retention_days:g} days",
        "Retention of dead": f"{kept.dead_letter_retention_days:g} days",
    }

    for name, limit in expected.items():
        assert re.search(rf"\| {name}[^|]*\| {re.escape(limit)}", page), name
