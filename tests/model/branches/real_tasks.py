"""The model's tasks for `tq-worker`."""

import os
from pathlib import Path

from tests.model.branches import task
from tests.model.branches.notes import NoteFile
from tq import App

app = App()
task.register(
    app, lambda seed: NoteFile(Path(os.environ["MODEL_DIRECTORY"]), seed, os.environ["MODEL_RELEASE"])
)
