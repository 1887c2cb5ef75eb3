"""The worker commands and settings that tq ships or shows use automatic concurrency."""

import re
from collections.abc import Iterator

from tests.static.sources import name_of, sources, text_of

SHIPPED = ("config/*", "deploy/*", "tq/admin/deployment/templates/*")
SETTING = re.compile(
    r"""(?:\bTQ_CONCURRENCY(?:=|, value: )|^ +concurrency: |--concurrency,? )"?(\w+)""", re.M
)
STARTS_WORKER = re.compile(r"command: \[tq-worker|^worker:|^TQ_APP=|Settings of tq-worker", re.M)
COMMAND = re.compile(
    r"""^(?:\$ |python manage\.py |CMD \[")?tq[-_]worker(?:[ "].*)?$"""  # a line of a code block
    r"|(?:[Ss]tart|run|and|with|:|\|) `(?:manage\.py tq_worker|tq-worker) [\w.]+:\w+[^`]*`",  # an instruction
    re.M,
)
IS_AUTOMATIC = re.compile(r"""--concurrency[ ",=]+auto|--dev\b|--check\b""")


def shown_commands() -> Iterator[tuple[str, str]]:
    for path in sources("README.md", "packaging/*.md", "docs/*.md", "examples/*.py", "examples/*.md"):
        for command in COMMAND.findall(text_of(path)):
            yield name_of(path), command


def test_shipped_workers_use_automatic_concurrency() -> None:
    settings = {
        name_of(path): SETTING.findall(text_of(path))
        for path in sources(*SHIPPED)
        if STARTS_WORKER.search(text_of(path))
    }

    assert len(settings) >= 6
    assert settings == {name: ["auto"] for name in settings}


def test_shown_commands_use_automatic_concurrency() -> None:
    commands = list(shown_commands())

    assert len(commands) >= 20
    assert [(name, command) for name, command in commands if not IS_AUTOMATIC.search(command)] == []


def test_the_pages_about_databases_and_production_cap_the_slots() -> None:
    pages = [f"docs/integrations/{name}.md" for name in ("django", "flask", "sqlalchemy")]
    automatic = [command for name, command in shown_commands() if name in pages and " auto" in command]
    (production,) = sources("docs/operations/production.md")

    assert automatic and all("--max-concurrency" in command for command in automatic)
    assert re.search(r"TQ_CONCURRENCY=auto .*\necho TQ_MAX_CONCURRENCY=", text_of(production))
