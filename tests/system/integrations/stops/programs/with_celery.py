"""Celery tasks with a scoped session."""

import os

from celery import Celery
from importer import URL, add_session_tasks
from sqlalchemy import create_engine
from sqlalchemy.orm import scoped_session, sessionmaker

BROKER = f"tq://{os.environ['TQ_BROKER_ADDR']}"

app = Celery("importer", broker=BROKER, backend=BROKER)
add_session_tasks(app.task, scoped_session(sessionmaker(create_engine(URL))))
