"""Logs the task options that workers declare when they register, if those have changed."""

from itertools import batched
from typing import TypeAlias

from tq.broker.backend import Handler, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.machine.commands import DeclareOptions
from tq.broker.machine.state import MachineState
from tq.errors import TqError
from tq.messages import Register, Reply
from tq.messages.declared import DeclaredOptions

COMMAND_TYPES_MAX = 250

_Declaration: TypeAlias = tuple[DeclaredOptions, ...]


class OptionDeclarations(Component):
    """Keeps the stored options of each task type equal to those of its latest worker.

    That is the open session with the highest id, since ids begin with their time. So a deploy takes effect
    with its first worker, and a rollback when the last worker of the deploy has gone. Without any worker,
    the options stay as they are. Only the leader knows what each session declared.
    """

    def __init__(self, state: MachineState, proposer: Proposer, register: Handler) -> None:
        """register: the handler of Register, which this component wraps."""
        self._state = state
        self._proposer = proposer
        self._register = register
        # Workers that run the same code share a declaration.
        self._sessions: dict[_Declaration, set[bytes]] = {}
        self._known: set[bytes] = set()
        self._opening: set[bytes] = set()
        self._proposed: dict[str, DeclaredOptions] = {}
        self._is_stale = False

    def register(self, peer: Peer, request: Register, on_reply: ReplyCallback) -> None:
        """The options are logged first, so that they apply to the tasks that the new session is given."""
        session_id = request.session_id
        if not request.task_options or session_id in self._known:
            self._register(peer, request, on_reply)
            return

        def registered(reply: Reply | TqError) -> None:
            self._opening.discard(session_id)
            on_reply(reply)

        # The API key was checked only against the types that the worker serves.
        served = frozenset(request.task_types)
        declaration = tuple([each for each in request.task_options if each.task_type in served])
        self._sessions.setdefault(declaration, set()).add(session_id)
        self._known.add(session_id)
        self._opening.add(session_id)
        self._propose_changes()
        self._register(peer, request, registered)

    def on_step_down(self) -> None:
        self._sessions = {}
        self._known = set()
        self._proposed = {}

    def sweep(self) -> None:
        if closed := self._known - self._state.sessions.keys() - self._opening:
            self._known -= closed
            self._sessions = {each: ids - closed for each, ids in self._sessions.items() if not ids <= closed}
        if closed or self._is_stale:
            self._propose_changes()

    def _propose_changes(self) -> None:
        self._is_stale = False
        oldest_first = sorted(self._sessions.items(), key=lambda item: max(item[1]))
        latest = {each.task_type: each for declaration, _ in oldest_first for each in declaration}
        changed = [each for each in latest.values() if each != self._current(each.task_type)]
        self._proposed = latest
        for types in batched(changed, COMMAND_TYPES_MAX):
            self._proposer.add(DeclareOptions(types), self._on_declared, tasks=2 * len(types))

    def _current(self, task_type: str) -> DeclaredOptions:
        """Return the options in force once the commands in flight are applied."""
        stored = self._state.declared.get(task_type)
        return self._proposed.get(task_type) or (stored.options if stored else DeclaredOptions(task_type))

    def _on_declared(self, reply: Reply | TqError) -> None:
        if isinstance(reply, TqError):
            self._proposed = {}
            self._is_stale = True
