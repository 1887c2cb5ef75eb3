"""The releases that the campaign deploys: the example's tasks.py, edited as a developer would."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import UUID

from sqlalchemy import Column, Enum, MetaData, Table, Uuid, insert, select

from examples.document_pipeline.database import Document, Session, Status, load
from tests.support.paths import ROOT
from tq import Fatal, RetryLater, if_uncaught

AUDITS = Table("audits", MetaData(), Column("id", Uuid), Column("status", Enum(Status)))
_SOURCE = ROOT / "examples" / "document_pipeline" / "tasks.py"
_PATCH = """\
    if ctx.patched("check {0}"):
        ctx.step("check {0}", refuse_draft, document_id)
    elif {1}:
        audit(document_id)
"""
ABOVE_STEPS, BELOW_WAIT = "above_steps", "below_wait"
_TYPOS = {
    ABOVE_STEPS: ("    sizes = ctx.step(", "    print(documnet_id)\n"),
    BELOW_WAIT: (
        "    status = finish(document_id, outcome",
        f"    from {__name__} import short_backoff\n    with short_backoff():\n        print(reveiwer)\n",
    ),
}
"""Where a broken release has its typo: the line that follows it, and its own lines."""


def write_release(directory: Path, name: str, number: int, *, replays_failures: bool, typo: str) -> str:
    """Write the release's module and return its App's name. Release 1 is the example and the tests' tasks.

    Each later one adds a patched step before the saved ones, and has a field more in the result of a child.
    """
    source = _SOURCE.read_text() + (
        "\nfrom tests.faults.app import agent_task, large_values, session_task, survivor\n"
        "\nagent_task.register(app)\nlarge_values.declare(app)\nsession_task.declare(app)\nsurvivor.declare(app)\n"
    )
    for each in range(2, number + 1):
        source = _insert_before(source, "    sizes = ctx.step(", _PATCH.format(each, each == number))
    if number > 1:
        source = _insert_before(source, "\n\nclass Review(", '    language: str = "en"\n')
        source += f"\nfrom {__name__} import audit, refuse_draft\n"
    if typo:
        source = _insert_before(source, *_TYPOS[typo])
    if not replays_failures:
        source += "\nfrom tests.faults.app.ablation import forget_failures\n\nforget_failures(setattr)\n"
    (directory / f"{name}.py").write_text(source)
    return f"{name}:app"


@contextmanager
def short_backoff() -> Iterator[None]:
    """Let a typo use up the task's retries in seconds. The application's backoff would take minutes."""
    try:
        yield
    except NameError as error:
        if_uncaught(error, RetryLater(str(error), after="50ms"))
        raise


def refuse_draft(document_id: UUID) -> None:
    """Fail a task for which an added step runs in the past. The judge finds no cause for that refund."""
    if load(document_id).status is Status.IN_REVIEW:
        raise Fatal("a step that was added before the review has run during it")


def audit(document_id: UUID) -> None:
    """Record the document's status, which shows how far an older release had taken it."""
    row = select(Document.id, Document.status).where(Document.id == document_id)
    with Session.begin() as session:
        session.execute(insert(AUDITS).from_select(["id", "status"], row))


def _insert_before(source: str, anchor: str, addition: str) -> str:
    assert source.count(anchor) == 1, f"{_SOURCE.name} has changed; find another anchor than {anchor!r}"
    return source.replace(anchor, addition + anchor)
