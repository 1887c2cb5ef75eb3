"""What the documents promise exists, and what exists is documented."""

import re
from pathlib import Path

import yaml

import tq
from tests.static.sources import ROOT, name_of, sources, text_of
from tests.support.areas import LONG_PARTS
from tq import errors
from tq.broker.api.rest.models.requests import BATCH_TASKS_MAX
from tq.broker.engine.reporting.alerts.kinds import KINDS
from tq.config.models import ApiKeySection, BrokerSection, PersistenceSection
from tq.model import limits, task

LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
MAKE_TARGET = re.compile(r"^([a-z-]+):.*## ", re.MULTILINE)
GUIDE_WORDS_MAX = 8_000
MANUAL_WORDS_MAX = 110_000
GENERATED_PAGES = ("api.md", "protocol.md")
PAGES_WITH_A_VERSION_FIELD = ("admin", "configuration", "dashboard", "metrics", "protocol", "rest")
"""They describe a setting, a column or a field that holds the cluster version."""


def links_in(text: str) -> list[str]:
    """The targets inside the repository, without their anchors."""
    targets = (target.partition("#")[0] for target in LINK.findall(text))
    return [
        target for target in targets if target and "://" not in target and not target.startswith("mailto:")
    ]


def test_every_link_in_a_document_leads_somewhere() -> None:
    broken = [
        f"{name_of(path)} -> {target}"
        for path in sources("*.md")
        for target in links_in(text_of(path))
        if not (path.parent / target).exists()
    ]

    assert not broken


def site_contents() -> list[tuple[str, list[Path]]]:
    """The groups of `nav`, after the home page. A page that is not in docs/ is named from the root."""
    _home, *groups = yaml.safe_load(text_of(ROOT / "mkdocs.yml"))["nav"]
    in_docs = {name_of(path).removeprefix("docs/"): path for path in sources("docs/*.md")}
    return [
        (title, [in_docs.get(name, ROOT / name) for entry in entries for name in entry.values()])
        for group in groups
        for title, entries in group.items()
    ]


def contents_of(page: Path, groups: list[tuple[str, str]]) -> list[tuple[str, list[Path]]]:
    return [(title, [(page.parent / link).resolve() for link in links_in(text)]) for title, text in groups]


def test_the_index_groups_the_pages_as_the_site_does() -> None:
    index = ROOT / "docs" / "index.md"
    sections = re.findall(r"(?m)^## (.+)\n\n((?:\|.*\n)+)", text_of(index))

    assert contents_of(index, sections) == site_contents()[:-1]


def test_the_architecture_page_lists_the_design_notes() -> None:
    page = ROOT / "docs/project/architecture.md"
    sections = re.findall(r"(?m)^## (Design notes)\n\n((?:\|.*\n)+)", text_of(page))

    assert contents_of(page, sections) == site_contents()[-1:]


def test_the_readme_links_to_the_groups_of_pages() -> None:
    table = text_of(ROOT / "README.md").partition("\n## Documentation\n")[2]
    *groups, _design_notes = site_contents()

    assert re.findall(r"(?m)^\| \[(.+?)\]\(docs/index\.md#", table) == [
        title for title, _ in groups if title != "Compatibility"
    ]


def test_the_readme_is_short_and_begins_with_the_demo_and_the_tests() -> None:
    text = text_of(ROOT / "README.md")

    assert len(text.split()) <= 1_250
    assert {"make demo", "make test"} <= {line.partition("  #")[0] for line in text.splitlines()[:20]}


def test_every_document_is_in_the_table_of_contents() -> None:
    listed = [page for _, pages in site_contents() for page in pages]
    documents = sources("docs/*.md", "*DESIGN.md", "CHANGELOG.md", "CONTRIBUTING.md", "tests/README.md")

    assert sorted([*listed, ROOT / "docs" / "index.md"]) == list(documents)


def test_every_public_name_is_in_the_api_reference() -> None:
    documented = re.findall(r"(?m)^### `tq\.(\w+)`$", text_of(ROOT / "docs/reference/api.md"))

    assert sorted(documented) == sorted(tq.__all__)


def test_troubleshooting_covers_exactly_the_alerts() -> None:
    rules = "".join(map(text_of, sources("deploy/*.yml", "deploy/*.yaml")))
    alerts = re.findall(r"\balert: (\w+)", rules)
    page = text_of(ROOT / "docs/operations/troubleshooting.md")

    assert alerts
    assert sorted(re.findall(r"(?m)^\| `(Tq\w+)` \| [^|]+ \| [^|]+ \|$", page)) == sorted(alerts)


def test_troubleshooting_gives_each_kind_of_alert_with_its_delay() -> None:
    page = text_of(ROOT / "docs/operations/troubleshooting.md")
    units_ms = {"": 0, "s": 1_000, "min": 60_000, "h": 3_600_000}
    rows = re.findall(r"(?m)^\| `(\w+)` \| (?:At once|After (\d+) (s|min|h)) \| [^|]+ \| [^|]+ \|$", page)

    assert {name: int(count or 0) * units_ms[unit] for name, count, unit in rows} == {
        name: kind.delay_ms for name, kind in KINDS.items()
    }


def test_only_the_upgrade_pages_say_which_cluster_version_a_feature_needs() -> None:
    """A new user always has the latest. The protocol's versions are those of its fields."""
    pages = sources("README.md", "CHANGELOG.md", "docs/*.md")
    numbered = [
        path.name
        for path in pages
        if re.search(r"(?i)\bversion(\]\(\S+\))?\s+[1-4]\b(?!\.\d)", text_of(path))
    ]
    named = {path.stem for path in pages if re.search(r"(?i)cluster\s+version", text_of(path))}

    assert set(numbered) <= {"protocol.md", "upgrading.md"}
    assert named <= {
        "CHANGELOG",
        "architecture",
        "upgrading",
        *PAGES_WITH_A_VERSION_FIELD,
    }


def test_the_guide_can_be_read_in_an_hour() -> None:
    assert sum(len(text_of(chapter).split()) for chapter in sources("docs/guide/*.md")) <= GUIDE_WORDS_MAX


def test_the_manual_stays_short() -> None:
    pages = [page for page in sources("docs/*.md") if page.name not in GENERATED_PAGES]

    assert sum(len(text_of(page).split()) for page in pages) <= MANUAL_WORDS_MAX


def test_every_page_that_the_code_names_exists() -> None:
    files = sources("*.py", "*.js", "*.ts", "*.html", "*.proto", "*.yaml", "*.yml", "*.sh", "Makefile")
    named = {
        (name_of(path), page) for path in files for page in re.findall(r"\bdocs/[\w./-]+\.md", text_of(path))
    }

    assert named
    assert {pair for pair in named if not (ROOT / pair[1]).exists()} == set()


def test_the_production_guide_installs_a_cluster_in_at_most_ten_commands() -> None:
    block = text_of(ROOT / "docs/operations/production.md").split("```\n")[1]

    assert "deploy.sh broker" in block and len(block.splitlines()) <= 10
    assert not re.search(r"[;&|]|\bfor\b", block)


def test_the_lifecycle_diagram_has_every_status() -> None:
    diagram = text_of(ROOT / "docs/reference/lifecycle.md").split("```")[1]

    assert [status for status in task.STATUS_OF_STATE.values() if status not in diagram] == []


def test_every_grpc_service_is_in_the_table_of_its_page() -> None:
    page = text_of(ROOT / "docs/reference/grpc.md")
    services = re.findall(r"(?m)^service (\w+)", "".join(map(text_of, sources("tq/proto/*.proto"))))

    assert services
    assert [name for name in services if not re.search(rf"(?m)^\| `[\w.]+\.{name}` \|", page)] == []


def test_every_error_code_is_on_the_protocol_page() -> None:
    page = text_of(ROOT / "docs/reference/protocol.md")

    assert [code for code in errors.BY_CODE if not re.search(rf"\b{code}\b", page)] == []


def test_every_make_target_a_document_names_exists() -> None:
    targets = set(MAKE_TARGET.findall(text_of(ROOT / "Makefile"))) | {part.target for part in LONG_PARTS}
    named = {
        (name_of(path), target)
        for path in sources("*.md")
        for target in re.findall(r"`make ([a-z0-9-]+)", text_of(path))
    }

    assert {pair for pair in named if pair[1] not in targets} == set()


def test_every_target_of_the_makefile_does_something() -> None:
    """A phony target without a rule succeeds silently."""
    makefile = text_of(ROOT / "Makefile")
    for _ in range(2):  # one list of targets is made of others
        for variable, value in re.findall(r"(?m)^(\w+) := ([a-z0-9 -]+)$", makefile):
            makefile = makefile.replace(f"$({variable})", value)
    phony = re.search(r"^\.PHONY: (.+)$", makefile, re.MULTILINE)
    assert phony is not None
    names = phony[1].split()

    # Either other targets behind the colon, or a recipe below.
    assert [
        name
        for name in names
        if not re.search(rf"(?m)^(?:[\w-]+ )*{name}(?: [\w-]+)*:(?: +[^ #]|.*\n\t)", makefile)
    ] == []


def test_the_changelog_begins_with_the_upgrade_steps_of_this_version() -> None:
    headings = re.findall(r"(?m)^##+ (.+)", text_of(ROOT / "CHANGELOG.md"))

    assert (headings[0].split()[0], headings[1]) == (tq.__version__, "Upgrade steps")


def test_documented_limits_match_the_code() -> None:
    page = text_of(ROOT / "docs/reference/limits.md")
    mib, broker, kept = 1024**2, BrokerSection(), PersistenceSection()
    key = ApiKeySection(name="app", key_hash="", permissions=())
    expected = {
        "A payload, a result": f"{task.PAYLOAD_BYTES_MAX // mib} MiB",
        "Metadata": f"{task.METADATA_BYTES_MAX // 1024} KiB in {limits.METADATA_ITEMS_MAX:,} ",
        "Tasks per submit": f"{limits.BATCH_ITEMS_MAX:,} over TCP and gRPC, {BATCH_TASKS_MAX:,} over REST",
        "TCP message": f"{limits.FRAME_BYTES_MAX // mib} MiB",
        "Dependencies": f"{task.DEPENDENCIES_MAX:,} per task, {limits.BATCH_DEPENDENCIES_MAX:,} per submit",
        "Names": f"{task.NAME_CHARS_MAX} ",
        "Retries": f"{task.RETRIES_MAX:,} ",
        "Timeout": f"{task.TIMEOUT_MS_MAX // 86_400_000} days",
        "Stored error": f"{task.ERROR_CHARS_MAX:,} ",
        "Size of a payload": f"{task.PAYLOAD_BYTES_MAX // mib} MiB",
        "`broker.queue_depth_threshold": f"{broker.queue_depth_threshold:,} ",
        "Task types or queues": f"{limits.NAMES_MAX:,} each",
        "How long a result": f"{kept.completed_task_retention_days:g} days",
        "Connections": f"{broker.max_connections:,} ",
        "Items in a": f"{limits.BATCH_SIZE_MAX:,}, with {limits.BATCH_PAYLOAD_BYTES_MAX // mib} MiB",
        "Tasks that one worker holds": f"{limits.CAPACITY_MAX:,} ",
        "`completed_task_retention_days": f"{kept.completed_task_retention_days:g} days",
        "`dead_letter_retention_days": f"{kept.dead_letter_retention_days:g}, for ever",
    }

    assert f"{key.rate_limit_per_second:g} requests a second" in text_of(ROOT / "docs/operations/security.md")
    for name, limit in expected.items():
        assert re.search(rf"\| {name}[^|]*\| {re.escape(limit)}", page), name
