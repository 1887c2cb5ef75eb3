"""The options of a chain or group. The broker knows nothing of most: they are copied to its tasks."""

from collections.abc import Mapping
from typing import NamedTuple
from uuid import UUID

from tq.client.task import PriorityLike, Task
from tq.errors import BadRequest
from tq.messages.workflows import CHAIN
from tq.model import ids
from tq.model.options import early_expiry_error
from tq.model.parsing import Duration
from tq.model.retry import DELAY_MS_MAX
from tq.model.task import OMITS_PRIORITY
from tq.workflows.tree import Call, Composite, Node, map_calls


class FlowOptions(NamedTuple):
    """The options that `Composition.options` has set. The defaults mean that an option is not set."""

    task_id: bytes = b""
    result_ttl_ms: int = 0
    priority: int | None = None
    delay_ms: int = 0
    metadata: Mapping[str, str] | None = None

    def merged(
        self,
        *,
        task_id: str | UUID | None,
        result_ttl: Duration | None,
        priority: PriorityLike | None,
        delay: Duration | None,
        metadata: Mapping[str, str] | None,
    ) -> FlowOptions:
        """Return a copy with the options that are not None. Raises BadRequest."""
        given = Task(
            "workflow", result_ttl=result_ttl, priority=priority, delay=delay, metadata=metadata or {}
        )
        spec = given.spec_with(b"")
        return FlowOptions(
            self.task_id if task_id is None else ids.from_text(task_id),
            spec.result_ttl_ms or self.result_ttl_ms,
            self.priority if priority is None else spec.priority,
            self.delay_ms if delay is None else spec.delay_ms,
            self.metadata if metadata is None else spec.metadata,
        )

    def apply(self, root: Node, now_ms: int) -> Node:
        """Return the tree with the priority, delay and metadata in its tasks. Raises BadRequest."""
        if self.priority is not None or self.metadata:
            root = self._inherited(root)
        if not self.delay_ms:
            return root

        def check_expiry(call: Call) -> Call:
            task = call.task._replace(delay_ms=self.delay_ms, schedule_at_ms=0)
            if task.expires_at_ms and (error := early_expiry_error(task, now_ms)):
                raise error
            return call

        assert isinstance(root, Composite), "only a chain or group has these options"
        map_calls(root._replace(on_error=None), check_expiry)  # a handler's expiry counts from its own send
        return self._delayed(root)

    def _inherited(self, node: Node) -> Node:
        if isinstance(node, Call):
            return self._inherited_by_call(node)
        return node._replace(
            members=tuple(map(self._inherited, node.members)),
            on_error=node.on_error and self._inherited_by_call(node.on_error),
            priority=self.priority if node.priority is None else node.priority,
            metadata=self._under(node.metadata),
        )

    def _inherited_by_call(self, call: Call) -> Call:
        task = call.task._replace(metadata=self._under(call.task.metadata))
        if self.priority is None or call.has_priority:
            return call._replace(task=task)
        task = task._replace(priority=self.priority, omitted=task.omitted & ~OMITS_PRIORITY)
        return call._replace(task=task, has_priority=True)

    def _under(self, own: dict[str, str]) -> dict[str, str]:
        """Merge the workflow's metadata under a member's own. Raises BadRequest if the total is too large."""
        if not (own and self.metadata):
            return own or dict(self.metadata or {})
        return Task("member", metadata={**self.metadata, **own}).spec_with(b"").metadata

    def _delayed(self, node: Node) -> Node:
        """Delay the tasks that start first."""
        if isinstance(node, Composite):
            members = list(node.members)
            with_tasks = [position for position, member in enumerate(members) if _has_tasks(member)]
            for position in with_tasks[:1] if node.role == CHAIN else with_tasks:
                members[position] = self._delayed(members[position])
            return node._replace(members=tuple(members))
        task = node.task
        if task.schedule_at_ms:
            raise BadRequest(
                f"{task.task_type} has schedule_at and starts a workflow that has a delay; drop one of them"
            )
        if task.delay_ms + self.delay_ms > DELAY_MS_MAX:
            raise BadRequest(f"the delays of {task.task_type} and its workflow add up to more than 365 days")
        return node._replace(task=task._replace(delay_ms=task.delay_ms + self.delay_ms))


def _has_tasks(node: Node) -> bool:
    return isinstance(node, Call) or any(map(_has_tasks, node.members))
