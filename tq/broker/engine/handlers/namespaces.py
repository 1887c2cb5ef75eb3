"""Handles the requests that manage namespaces, from whichever namespace they arrive in."""

from functools import partial

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.applier import Applier
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.machine.commands import AddNamespace, ChangeNamespace, RemoveNamespace
from tq.broker.machine.namespaces import Namespace, not_found
from tq.errors import TqError
from tq.messages import (
    CreateNamespace,
    DeleteNamespace,
    ListNamespaces,
    Namespaces,
    NamespaceView,
    Reply,
    UpdateNamespace,
)
from tq.model.namespaces import name_error
from tq.model.task import DEAD_LETTER, IN_PROGRESS
from tq.telemetry.logs import get_logger

_log = get_logger("broker")


class NamespaceHandlers(Component):
    def __init__(self, applier: Applier, proposer: Proposer, *, broker_depth_max: int) -> None:
        """Create the handlers.

        proposer: that of `default`, whose machine keeps the table of namespaces.
        broker_depth_max: the broker's limit on waiting tasks, or 0 for none.
        """
        self._broker_depth_max = broker_depth_max
        self._applier = applier
        self._table = applier.default.machine.namespaces
        self._proposer = proposer

    def handlers(self) -> HandlerTable:
        return {
            CreateNamespace: self._create,
            UpdateNamespace: self._update,
            DeleteNamespace: self._delete,
            ListNamespaces: self._list,
        }

    def _create(self, peer: Peer, request: CreateNamespace, on_reply: ReplyCallback) -> None:
        if error := name_error(request.name):
            on_reply(error)
        else:
            self._proposer.add(AddNamespace(*request), partial(self._show, request.name, on_reply))

    def _update(self, peer: Peer, request: UpdateNamespace, on_reply: ReplyCallback) -> None:
        command = ChangeNamespace(request.name, request[1:])
        self._proposer.add(command, partial(self._show, request.name, on_reply))

    def _delete(self, peer: Peer, request: DeleteNamespace, on_reply: ReplyCallback) -> None:
        self._proposer.add(RemoveNamespace(request.name), on_reply)

    def _list(self, peer: Peer, request: ListNamespaces, on_reply: ReplyCallback) -> None:
        """List all namespaces. The service removes those that the caller's API key cannot access."""
        by_name = self._table.by_name
        on_reply(Namespaces(tuple(self._view(by_name[name]) for name in sorted(by_name))))

    def _show(self, name: str, on_reply: ReplyCallback, reply: Reply | TqError) -> None:
        if isinstance(reply, TqError):
            on_reply(reply)
            return
        self._warn_if_overcommitted()
        # A later command in the same entry may have deleted it.
        namespace = self._table.by_name.get(name)
        on_reply(not_found(name) if namespace is None else self._view(namespace))

    def _warn_if_overcommitted(self) -> None:
        total = sum(each.settings.max_waiting for each in self._table.by_name.values())
        if total > self._broker_depth_max > 0:
            _log.warning(
                "namespace_quotas_exceed_limit",
                f"the namespaces may have {total:,} waiting tasks, but the broker takes only"
                f" {self._broker_depth_max:,}, so a backlog in some can block the others; raise"
                " broker.queue_depth_threshold or lower their --max-waiting",
            )

    def _view(self, namespace: Namespace) -> NamespaceView:
        state = self._applier.partition(namespace.number).machine.state
        return NamespaceView(
            namespace.name,
            namespace.settings,
            namespace.created_ms,
            waiting=state.waiting,
            running=state.totals[IN_PROGRESS],
            dead_letters=state.totals[DEAD_LETTER],
            workers=len(state.processes),
        )
