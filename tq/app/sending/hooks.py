"""Runs the functions of `@app.before_send`, and validates the metadata that they leave."""

import inspect
from collections.abc import Callable, Mapping
from typing import TypeAlias

from tq.app.values.annotations import signature_of
from tq.errors import BadRequest
from tq.model.limits import METADATA_ITEMS_MAX
from tq.model.task import METADATA_BYTES_MAX, TaskSpec
from tq.workflows.tree import Node, map_calls

SendHook: TypeAlias = Callable[[str, dict[str, str]], object]

RESERVED_PREFIX = "tq."
"""The prefix of the metadata entries that a hook neither sees nor sets."""


class SendHooks(list[SendHook]):
    """An App's hooks, in the order in which they run. Senders skip an empty one."""

    def add(self, hook: SendHook) -> None:
        """Register a hook. Raises BadRequest unless it is a plain function of two arguments."""
        if not callable(hook) or any(map(inspect.iscoroutinefunction, (hook, type(hook).__call__))):
            raise BadRequest(f"before_send needs a plain def of (task_type, metadata), not {hook!r:.80}")
        try:
            signature_of(hook).bind("", {})
        except TypeError as error:
            raise BadRequest(f"{_describe(hook)} must take (task_type, metadata): {error}") from None
        if hook not in self:  # an application factory may run more than once
            self.append(hook)

    def apply(self, task: TaskSpec) -> TaskSpec:
        """Return the task with the hooks' metadata. Raises BadRequest, and whatever a hook raises."""
        reserved = {name: text for name, text in task.metadata.items() if name.startswith(RESERVED_PREFIX)}
        metadata = {name: text for name, text in task.metadata.items() if name not in reserved}
        for hook in self:
            if isinstance(returned := hook(task.task_type, metadata), Mapping):
                metadata.update(returned)
            if problem := _problem(metadata, reserved):
                raise BadRequest(f"{task.task_type} was not sent: {_describe(hook)} {problem}")
        return task._replace(metadata=metadata | reserved)

    def apply_to_all(self, tasks: list[TaskSpec]) -> list[TaskSpec]:
        return [self.apply(task) for task in tasks] if self else tasks

    def apply_to_tree(self, root: Node) -> Node:
        """Apply the hooks to each task and error handler."""
        return map_calls(root, lambda call: call._replace(task=self.apply(call.task))) if self else root


def _describe(hook: SendHook) -> str:
    return f"the before_send hook {getattr(hook, '__qualname__', type(hook).__name__)}"


def _problem(metadata: Mapping[object, object] | Mapping[str, str], reserved: Mapping[str, str]) -> str:
    """Say what is wrong with the entries, without quoting a value. Empty if they can be sent."""
    size = 0
    for name, text in (*metadata.items(), *reserved.items()):
        if not isinstance(name, str) or not isinstance(text, str):
            return (
                f"set metadata[{name!r:.80}] to a value of type {type(text).__name__}; names and values must"
                " be strings, so convert it with str() or leave it out"
            )
        try:
            size += len(name.encode()) + len(text.encode())
        except UnicodeEncodeError:
            return f"set metadata[{name!r:.80}], which cannot be encoded as UTF-8"
        if name.startswith(RESERVED_PREFIX) and name in metadata:
            return f"set metadata[{name!r:.80}]; names that begin with {RESERVED_PREFIX!r} are tq's own"
    if (count := len(metadata) + len(reserved)) > METADATA_ITEMS_MAX or size > METADATA_BYTES_MAX:
        return (
            f"left {count:,} entries and {size:,} bytes of metadata; at most {METADATA_ITEMS_MAX:,} entries"
            f" and {METADATA_BYTES_MAX:,} bytes are allowed"
        )
    return ""
