"""A scoped session, in a program whose first task is the one to import SQLAlchemy."""

import sys
import threading
from functools import cache

from importer import URL, add_session_tasks

from tq import App

app = App()
creating = threading.Lock()


@cache
def create_sessions():
    assert "sqlalchemy" not in sys.modules
    from sqlalchemy import create_engine
    from sqlalchemy.orm import scoped_session, sessionmaker

    return scoped_session(sessionmaker(create_engine(URL)))


@app.middleware
def create_sessions_once(call, ctx):
    with creating:
        create_sessions()
    return call()


add_session_tasks(app.task, create_sessions)
