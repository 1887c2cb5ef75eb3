"""Writes a binary value in parts, because MariaDB and MySQL limit the size of a statement."""

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import BinaryField, F, Func, Value

from tq.integrations.outbox.databases import split_for_mysql


def split(connection: BaseDatabaseWrapper, value: bytes) -> list[bytes]:
    """Split a binary value into parts that each fit a statement: the first to write, the rest to append."""

    def ask(query: str) -> int:
        with connection.cursor() as cursor:
            cursor.execute(query)
            return int(cursor.fetchone()[0])

    return split_for_mysql(value, ask) if connection.vendor == "mysql" else [value]


def appended(column: str, part: bytes) -> Func:
    return Func(F(column), Value(part), function="CONCAT", output_field=BinaryField())
