"""The outbox table."""

from datetime import UTC, datetime

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    DateTime,
    Integer,
    LargeBinary,
    MetaData,
    String,
    Table,
    Text,
)
from sqlalchemy.dialects.mysql import LONGBLOB

from tq.model.limits import NAMESPACE_CHARS_MAX
from tq.model.task import NAME_CHARS_MAX

MYSQL_DIALECTS = ("mysql", "mariadb")
UUID_CHARS = 36


def now() -> datetime:
    return datetime.now(UTC)


def define_table(name: str, metadata: MetaData) -> Table:
    """Add the table of the tasks that the broker has not yet acknowledged.

    namespace: a label from `tq.integrations.outbox.namespaces`.
    is_scheduled: the broker can limit scheduled tasks apart from their queue.
    spec: the task, as encoded by `tq.integrations.outbox.rows`.
    rejections, error, retry_at: how often the broker rejected it, the last reason, and the next attempt.
    """
    return Table(
        name,
        metadata,
        Column("id", BigInteger().with_variant(Integer(), "sqlite"), primary_key=True),
        Column("task_id", String(UUID_CHARS), nullable=False),
        Column("task_type", String(NAME_CHARS_MAX), nullable=False),
        Column("namespace", String(NAMESPACE_CHARS_MAX), nullable=False),
        Column("queue", String(NAME_CHARS_MAX), nullable=False),
        Column("is_scheduled", Boolean(), nullable=False),
        Column("spec", LargeBinary().with_variant(LONGBLOB(), *MYSQL_DIALECTS), nullable=False),
        Column("created_at", DateTime(timezone=True), nullable=False, default=now),
        Column("rejections", Integer(), nullable=False, default=0),
        Column("error", Text(), nullable=False, default=""),
        Column("retry_at", DateTime(timezone=True)),
        extend_existing=True,  # the metadata may have reflected it
        mysql_charset="utf8mb4",
        mariadb_charset="utf8mb4",
    )
