"""The service's tables. DATABASE_URL selects the database; the default is a SQLite file."""

import os
from datetime import UTC, date, datetime
from enum import StrEnum
from typing import Any
from uuid import UUID

from sqlalchemy import JSON, DateTime, Dialect, ForeignKey, TypeDecorator, create_engine, update
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from examples.document_pipeline.app import app
from tq.integrations.sqlalchemy import Once, Outbox

engine = create_engine(os.environ.get("DATABASE_URL", "sqlite:///documents.db"), pool_pre_ping=True)
Session = sessionmaker(engine, expire_on_commit=False)


class Status(StrEnum):
    RECEIVED = "received"
    IN_REVIEW = "in_review"
    PUBLISHED = "published"
    REJECTED = "rejected"
    EXPIRED = "expired"
    DECLINED = "declined"
    ABORTED = "aborted"  # cancelled, or failed


OPEN = (Status.RECEIVED, Status.IN_REVIEW)


class UtcDateTime(TypeDecorator[datetime]):
    """An aware datetime on every database: SQLite stores no time zone."""

    impl = DateTime
    cache_ok = True

    def process_bind_param(self, value: datetime | None, dialect: Dialect) -> datetime | None:
        return value and value.astimezone(UTC).replace(tzinfo=None)

    def process_result_value(self, value: datetime | None, dialect: Dialect) -> datetime | None:
        return value and value.replace(tzinfo=UTC)


class Base(DeclarativeBase):
    type_annotation_map = {datetime: UtcDateTime}


outbox = Outbox(app, Base.metadata)
once = Once(Session, Base.metadata)


class Document(Base):
    """`index` maps keywords to pages. `restarts` is that of the latest run that has changed the row."""

    __tablename__ = "documents"

    id: Mapped[UUID] = mapped_column(primary_key=True)
    tenant: Mapped[str]
    pages: Mapped[list[str]] = mapped_column(JSON)
    status: Mapped[Status] = mapped_column(default=Status.RECEIVED)
    restarts: Mapped[int] = mapped_column(default=0)
    processor: Mapped[str | None]
    preview: Mapped[int | None]
    index: Mapped[dict[str, list[int]] | None] = mapped_column(JSON)
    review_by: Mapped[datetime | None]
    reviewer: Mapped[str | None]
    closed_at: Mapped[datetime | None] = mapped_column(index=True)


class Analysis(Base):
    """What the vendor found on a page, and its receipt."""

    __tablename__ = "analyses"

    document_id: Mapped[UUID] = mapped_column(ForeignKey(Document.id), primary_key=True)
    number: Mapped[int] = mapped_column(primary_key=True)
    receipt: Mapped[int]
    keywords: Mapped[list[str]] = mapped_column(JSON)


class Translation(Base):
    """`pages` has None for each unreadable page."""

    __tablename__ = "translations"

    document_id: Mapped[UUID] = mapped_column(ForeignKey(Document.id), primary_key=True)
    pages: Mapped[list[str | None]] = mapped_column(JSON)


class Sale(Base):
    """A charge in the service's books. No constraint stops a duplicate, so only `once.step` writes it."""

    __tablename__ = "sales"

    id: Mapped[int] = mapped_column(primary_key=True)
    payment_key: Mapped[str]
    cents: Mapped[int]


class Digest(Base):
    """`published` counts each tenant's documents of `day`."""

    __tablename__ = "digests"

    due_at: Mapped[datetime] = mapped_column(primary_key=True)
    day: Mapped[date]
    published: Mapped[dict[str, int]] = mapped_column(JSON)


def load(document_id: UUID) -> Document:
    with Session() as session:
        return session.get_one(Document, document_id)


def update_if_open(document_id: UUID, restarts: int, **values: Any) -> Document:
    """Return the document, changed unless it is closed or belongs to a later run. This fences stale workers.

    Only a later run can change an aborted document.
    """
    is_open = Document.status.in_(OPEN) & (Document.restarts <= restarts)
    is_restarted = (Document.status == Status.ABORTED) & (Document.restarts < restarts)
    change = update(Document).where(Document.id == document_id, is_open | is_restarted)
    with Session.begin() as session:
        session.execute(change.values(restarts=restarts, **values))
        return session.get_one(Document, document_id)


def reopen(document_id: UUID, restarts: int) -> None:
    if load(document_id).restarts < restarts:
        update_if_open(document_id, restarts, status=Status.RECEIVED, closed_at=None)


def close(document_id: UUID, restarts: int, status: Status, reviewer: str | None = None) -> Status:
    """Return the document's final status, which is that of the first caller.

    This decides the race between publishing and refunding.
    """
    now = datetime.now(UTC)
    return update_if_open(document_id, restarts, status=status, reviewer=reviewer, closed_at=now).status
