"""Checks what a caller would read after each log entry.

- A value goes back only if the code that published it runs again, because nothing was saved after it.
- Outside branches, a step is first called only once the value before it is stored.
- A completed task has the last values of an undisturbed run, and no publish parks it.
"""

from tests.model.published.task import FIRST, SECOND


class Judge:
    def __init__(self, program):
        self.program = program
        self.problems = []
        self._values = {}
        self._saved = {}
        self._called = set()
        self._excused = set()

    def on_saved(self, name, value):
        self._saved[name] = max(value, self._saved.get(name, 0))

    def on_step_called(self, statement):
        is_first = statement.number not in self._called
        self._called.add(statement.number)
        if is_first and statement.name == "main" and self._values.get("main", 0) != statement.before:
            self.problems.append(f"step {statement.number} began before {statement.before} was stored")

    def on_loser_called(self, statement):
        self._called.add(statement.number)

    def excuses_loser(self, statement, is_draining):
        """Whether a drain has kept a race's loser from starting. Its branch then publishes in its place."""
        if is_draining and statement.number not in self._called:
            self._excused.add(statement.number)
        return statement.number in self._excused

    def on_read(self, values):
        for name, earlier in self._values.items():
            if values.get(name, 0) < earlier <= self._saved.get(name, 0):
                self.problems.append(f"{name} went back from {earlier} to {values.get(name)}")
        self._values = values

    def on_end(self, release, parkings):
        """release: the one that completed the task, if any did."""
        values = {name: value for name, value in self._values.items() if name not in (FIRST, SECOND)}
        if parkings or release not in self._values:
            self.problems.append(f"the task did not complete with its release's value: {parkings}")
        elif values != self.program.last_values:
            self.problems.append(f"the task ended with {values}, and not {self.program.last_values}")
