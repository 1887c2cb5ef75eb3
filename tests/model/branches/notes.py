"""What the runs of a task have done and seen."""

import json


class Notes:
    """Holds pairs of a subject and a value, oldest first. Indexing gives the values of one subject."""

    def __init__(self, pairs=()):
        self.pairs = list(pairs)

    def __getitem__(self, subject):
        return [value for each, value in self.pairs if each == subject]

    def before(self, subject):
        return Notes(self.pairs[: [each for each, _ in self.pairs].index(subject)])


class NoteFile:
    """Shares one task's notes between processes. release: that of the worker that writes."""

    def __init__(self, directory, seed, release=""):
        self.release = release
        self._path = directory / f"{seed}.jsonl"
        self._path.touch()

    def note(self, *pair):
        with self._path.open("a") as file:
            file.write(json.dumps(pair) + "\n")

    def notes(self):
        return Notes(map(json.loads, self._path.read_text().split("\n")[:-1]))
