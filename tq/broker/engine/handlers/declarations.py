"""Writes to the log the task options that registering workers declare, if those have changed."""

from collections import Counter
from collections.abc import Iterable
from itertools import batched
from typing import TypeAlias

from tq.broker.backend import Handler, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.engine.handlers.late_options import LateOptions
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

    def __init__(self, state: MachineState, proposer: Proposer, late: LateOptions, register: Handler) -> None:
        """Create the component around `register`, the handler of the Register request."""
        self._state = state
        self._proposer = proposer
        self._late = late
        self._register = register
        # Workers that run the same code share a declaration.
        self._sessions: dict[_Declaration, set[bytes]] = {}
        self._known: set[bytes] = set()
        self._opening: Counter[bytes] = Counter()
        self._proposed: dict[str, DeclaredOptions] = {}
        self._is_stale = False

    def register(self, peer: Peer, request: Register, on_reply: ReplyCallback) -> None:
        """Register a worker with its declared options.

        The options are logged first, so that they apply to the tasks that the new session is given.
        """
        session_id = request.session_id
        is_open = session_id in self._state.sessions
        if not request.task_options or (is_open and session_id in self._known):
            self._register(peer, request, on_reply)
            return

        def registered(reply: Reply | TqError) -> None:
            self._opening -= Counter([session_id])
            on_reply(reply)

        def open_session(error: TqError | None) -> None:
            if error is None:
                self._register(peer, request, registered)
            else:
                registered(error)

        # The API key was checked only against the types that the worker serves.
        served = frozenset(request.task_types)
        declaration = tuple([each for each in request.task_options if each.task_type in served])
        self._sessions.setdefault(declaration, set()).add(session_id)
        self._known.add(session_id)
        self._opening[session_id] += 1
        self._propose_changes()
        if is_open:  # it has tasks to keep
            open_session(None)
        else:
            self._late.when_applied(peer, _types_with_options(declaration), open_session)

    def on_step_down(self) -> None:
        self._sessions = {}
        self._known = set()
        self._proposed = {}

    def sweep(self) -> None:
        if closed := self._known - self._state.sessions.keys() - self._opening.keys():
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
        self._late.apply(_types_with_options(changed))

    def _current(self, task_type: str) -> DeclaredOptions:
        """Return the options in force once the commands in flight are applied."""
        stored = self._state.declared.get(task_type)
        return self._proposed.get(task_type) or (stored.options if stored else DeclaredOptions(task_type))

    def _on_declared(self, reply: Reply | TqError) -> None:
        if isinstance(reply, TqError):
            self._proposed = {}
            self._is_stale = True


def _types_with_options(declared: Iterable[DeclaredOptions]) -> frozenset[str]:
    return frozenset(each.task_type for each in declared if each != DeclaredOptions(each.task_type))
