"""The shop's tables. DATABASE_URL selects the database; the default is a SQLite file."""

import os
from datetime import date
from uuid import UUID

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

# Workers outlive database restarts, so test each pooled connection before using it.
engine = create_engine(os.environ.get("DATABASE_URL", "sqlite:///shop.db"), pool_pre_ping=True)
Session = sessionmaker(engine)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[UUID] = mapped_column(primary_key=True)
    email: Mapped[str]
    cents: Mapped[int]
    invoiced_on: Mapped[date | None]
