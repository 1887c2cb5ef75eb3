"""Multiplexes this node's task watchers onto one subscription, which follows the leader."""

from collections.abc import Callable, Sequence
from itertools import islice

from tq.broker.backend import Peer, ReplyCallback
from tq.errors import TqError
from tq.messages import Push, Reply, TaskEnded, Watch, Watching
from tq.model.limits import BATCH_ITEMS_MAX
from tq.model.task import TaskView


class ForwardedWatches:
    """Watches tasks at the leader, local or remote, on behalf of all of this node's clients, as one
    `Peer`.
    """

    def __init__(self, *, send: Callable[[Peer, Watch, ReplyCallback], None]) -> None:
        """Start without watches. send: forwards a Watch to the leader, with retries."""
        self._send = send
        self._peers: dict[bytes, dict[Peer, None]] = {}
        self._tasks: dict[Peer, dict[bytes, None]] = {}
        self._following = 0
        self._is_behind = False
        self._is_stopped = False

    def watch(self, peer: Peer, request: Watch, on_reply: ReplyCallback) -> None:
        for task_id in request.task_ids:
            self._peers.setdefault(task_id, {})[peer] = None
            self._tasks.setdefault(peer, {})[task_id] = None

        def watching(reply: Reply | TqError) -> None:
            if isinstance(reply, Watching):
                # The reply covers these tasks, so stop watching them.
                for task_id in (*(view.task_id for view in reply.ended), *reply.unknown):
                    self._drop(peer, task_id)
            else:
                for task_id in request.task_ids:
                    self._drop(peer, task_id)
            on_reply(reply)

        self._send(self, request, watching)

    def forget(self, peer: Peer) -> None:
        """Drop a disconnected peer. Later pushes for its tasks are ignored."""
        for task_id in self._tasks.pop(peer, ()):
            peers = self._peers[task_id]
            del peers[peer]
            if not peers:
                del self._peers[task_id]

    def resubscribe(self) -> None:
        """Watch all tasks again at the current leader. Only one round runs at a time."""
        if self._is_stopped:
            return
        if self._following:
            self._is_behind = True
            return
        self._is_behind = False
        task_ids = iter(list(self._peers))
        batches = []
        while batch := tuple(islice(task_ids, BATCH_ITEMS_MAX)):
            batches.append(Watch(batch))
        self._following = len(batches)
        for request in batches:
            self._send(self, request, self._followed)

    def stop(self) -> None:
        self._is_stopped = True

    # ------------------------------------------------------------ as a peer

    def push(self, push: Push) -> None:
        if isinstance(push, TaskEnded):
            self._notify(push.tasks)

    def dismiss(self, error: TqError) -> None:
        self.resubscribe()

    # ------------------------------------------------------------ internals

    def _followed(self, reply: Reply | TqError) -> None:
        """Handle the reply to a round of watches.

        A round that fails for lack of a leader is repeated when one is elected.
        """
        self._following -= 1
        if isinstance(reply, Watching):
            self._notify(reply.ended)
            if not self._following and self._is_behind:
                self.resubscribe()

    def _notify(self, views: Sequence[TaskView]) -> None:
        for view in views:
            for peer in list(self._peers.get(view.task_id, ())):
                self._drop(peer, view.task_id)
                peer.push(TaskEnded((view,)))

    def _drop(self, peer: Peer, task_id: bytes) -> None:
        tasks = self._tasks.get(peer)
        if tasks is None or task_id not in tasks:
            return
        del tasks[task_id]
        if not tasks:
            del self._tasks[peer]
        peers = self._peers[task_id]
        del peers[peer]
        if not peers:
            del self._peers[task_id]
