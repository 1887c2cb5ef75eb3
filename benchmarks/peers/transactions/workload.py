"""The transaction that both engines run. PEERS_DATABASE is the URL of its database."""

import os

from sqlalchemy import Column, Engine, Integer, MetaData, Table, create_engine, make_url
from sqlalchemy.orm import Session

THREADS = 16
"""Each engine runs this many transactions at a time, and has a connection for each."""

metadata = MetaData()
payments = Table("payments", metadata, Column("number", Integer, nullable=False))


def open_database() -> Engine:
    url = make_url(os.environ["PEERS_DATABASE"]).set(drivername="postgresql+psycopg")
    return create_engine(url, pool_size=THREADS)


def insert_payment(session: Session, number: int) -> int:
    session.execute(payments.insert(), {"number": number})
    return number
