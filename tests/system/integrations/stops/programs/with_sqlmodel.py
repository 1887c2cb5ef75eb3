"""A SQLModel session in a thread-local variable."""

from importer import URL, add_session_tasks, local
from sqlmodel import Session, create_engine

from tq import App

app = App()
engine = create_engine(URL)


def get_session():
    if not hasattr(local, "session"):
        local.session = Session(engine)
    return local.session


add_session_tasks(app.task, get_session)
