"""Plays the callers and the operator of one task, in the same way in virtual time and on real processes."""

import msgpack

from tests.model.branches.programs import BACKGROUND, MALFORMED, QUESTIONS
from tq.messages import Signal
from tq.model import ids

BUSY, WAITING, PARKED, ENDED = "busy", "waiting", "parked", "ended"
QUESTIONS_MAX = 6
VALID_VALUE = 3


class Driver:
    """Reacts to the state of a task. send: takes a `Signal`. retry: retries the task if it has failed."""

    def __init__(self, program, task_id, send, retry):
        self.was_parked = False
        self._program = program
        self._task_id = task_id
        self._send = send
        self._retry = retry
        self._questions = 0
        self._has_sent = self._has_retried = self._has_sent_end = False

    def before_deploy(self, state, notes):
        """Return whether the task has got as far as the first release can take it."""
        program = self._program
        self.was_parked |= state == PARKED
        if state in (PARKED, ENDED) or (state == WAITING and notes["result"]):
            return True
        if program.kind == QUESTIONS:
            if self._questions == QUESTIONS_MAX:
                self._send_messages()
            elif self._questions <= len(notes["failed"]):
                self._questions += 1
                self._signal("status", is_asked=True)
        elif program.sending == "after the deploy":
            return state == WAITING
        elif program.sending == "at once" or state == WAITING:
            self._send_messages()
        return False

    def after_deploy(self, state, notes):
        """Return whether the task has ended."""
        if state == ENDED:
            return True
        self._send_messages()
        if self.was_parked and not self._has_retried:
            self._has_retried = True
            self._retry()
        if notes["result"] and not self._has_sent_end:
            self._has_sent_end = True
            self._signal("end")
        return False

    def _send_messages(self):
        if self._has_sent:
            return
        self._has_sent = True
        program = self._program
        if program.kind == QUESTIONS:
            self._signal("close")
        elif program.kind == MALFORMED:
            for value in (*"wxyz"[: program.size], VALID_VALUE):
                self._signal("go", value)
        elif program.kind == BACKGROUND and program.wait in ("signal", "receive"):
            self._signal("go", VALID_VALUE)

    def _signal(self, name, value=None, is_asked=False):
        self._send(Signal(self._task_id, name, ids.new_id(), msgpack.packb(value), is_asked=is_asked))
