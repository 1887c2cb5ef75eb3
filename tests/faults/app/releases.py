"""The releases that the campaign deploys: the example's tasks.py, edited as a developer would."""

from __future__ import annotations

from pathlib import Path
from uuid import UUID

from sqlalchemy import Column, Enum, MetaData, Table, Uuid, insert, select

from examples.document_pipeline.database import Document, Session, Status
from tests.support.paths import ROOT

AUDITS = Table("audits", MetaData(), Column("id", Uuid), Column("status", Enum(Status)))
_SOURCE = ROOT / "examples" / "document_pipeline" / "tasks.py"


def write_release(directory: Path, number: int, *, replays_failures: bool) -> str:
    """Write the release's module and return its App's name. Release 1 is the example and the tests' tasks.

    Each later one inserts its own step before the saved ones, drops that of its predecessor, and has a field
    more in the result of a child.
    """
    source = _SOURCE.read_text() + (
        "\nfrom tests.faults.app import agent_task, large_values\n"
        "\nagent_task.register(app)\nlarge_values.declare(app)\n"
    )
    if number > 1:
        step = f'    ctx.step("audit {number}", audit, document_id)\n'
        source = _insert_before(source, "    sizes = ctx.step(", step)
        source = _insert_before(source, "\n\nclass Review(", '    language: str = "en"\n')
        source += f"\nfrom {__name__} import audit\n"
    if not replays_failures:
        source += "\nfrom tests.faults.app.ablation import forget_failures\n\nforget_failures(setattr)\n"
    (directory / f"release_{number}.py").write_text(source)
    return f"release_{number}:app"


def audit(document_id: UUID) -> None:
    """Record the document's status, which shows how far an older release had taken it."""
    row = select(Document.id, Document.status).where(Document.id == document_id)
    with Session.begin() as session:
        session.execute(insert(AUDITS).from_select(["id", "status"], row))


def _insert_before(source: str, anchor: str, addition: str) -> str:
    assert source.count(anchor) == 1, f"{_SOURCE.name} has changed; find another anchor than {anchor!r}"
    return source.replace(anchor, addition + anchor)
