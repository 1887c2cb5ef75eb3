"""Converts the workflow of a call, send or compensation to the tree that is sent."""

from collections.abc import Mapping
from functools import partial
from itertools import islice
from typing import Any

from tq.app.idempotency import CHILD, CHILD_COMPENSATION, OWN_COMPENSATION, derive_child_key, derive_id
from tq.app.running import RunningTask
from tq.app.sending.connection import AppConnection
from tq.app.steps.deploys.other_inputs import Use
from tq.app.steps.inputs import given
from tq.app.steps.keys import Key, refusal
from tq.app.steps.run.operations import Operation
from tq.app.steps.run.replay import Replay
from tq.app.steps.saved import digests
from tq.app.steps.saved.fingerprints import StepFingerprint
from tq.app.steps.saved.transfers import transfer
from tq.app.tasks.workflows import NeedsUpload, Workflow, calls_of, check_workflow
from tq.errors import BadRequest, TqError
from tq.messages.workflows import COMPENSATION
from tq.model.ids import to_text
from tq.model.limits import COMPENSATION_BYTES_MAX
from tq.model.metadata import application_entries, with_entries
from tq.model.task import FlowSpec
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE
from tq.workflows.tree import Call, Node, map_calls, with_ids

INHERITED_BYTES_MAX = 32 * 1024 * 1024
"""The most bytes of metadata that one `ctx.call` copies to its child tasks, in total.

A compensation may copy a quarter of its own size limit.
"""


class Flows:
    def __init__(self, context: RunningTask, connection: AppConnection, replay: Replay) -> None:
        self._context = context
        self._connection = connection
        self._replay = replay

    async def of_call(self, op: Operation, workflow: Workflow[Any]) -> Node:
        return self._with_ids(CHILD, op.key, await self._node(op, workflow, INHERITED_BYTES_MAX))

    async def of_send(self, op: Operation, workflow: Workflow[Any]) -> Node:
        """Build the tree that `ctx.send` submits. Its tasks are not children, so they inherit no metadata."""
        return self._hooked(op.key, await self._built(op, workflow, has_input=False))

    async def of_compensation(
        self, op: Operation, key: Key, workflow: Workflow[Any], *, has_input: bool = False
    ) -> Node:
        """Build the tree of a compensation. `key` is its own, or that of the call that it undoes.

        A unique key or debounce is dropped with a warning instead of refused, since the work may be done by
        now.
        """

        def without_merging(call: Call) -> Call:
            task, flow = call.task, call.task.flow
            if not task.unique_key and not (flow and flow.debounce_ms):
                return call
            self._replay.warn(
                "compensation_option_ignored",
                f"{op.key}: {task.task_type} is unique or debounced, which a compensation cannot be; it is"
                " sent once without that option",
            )
            flow = flow and flow._replace(debounce_ms=0, debounce_key="", debounce_max_wait_ms=0)
            plain = task._replace(unique_key="", unique_ttl_ms=0, flow=None if flow == FlowSpec() else flow)
            return call._replace(task=plain)

        root = await self._node(op, workflow, COMPENSATION_BYTES_MAX // 4, has_input=has_input)
        role = OWN_COMPENSATION if key.kind == COMPENSATION else CHILD_COMPENSATION
        return self._with_ids(role, key, map_calls(root, without_merging))

    def _with_ids(self, role: str, key: Key, root: Node) -> Node:
        """Give each task without an id one that is derived from the step, so a repeat has the same ids."""
        task, step = self._context.delivery, self._replay.names.original(key)
        parent = (task.task_type, to_text(task.task_id), self._context.restarts)
        return with_ids(root, partial(derive_id, derive_child_key(role, *parent, step.occurrence, step.name)))

    def use_of(self, key: Key, workflow: Workflow[Any]) -> Use:
        inputs = given.of_workflow(workflow)
        return Use(
            types_of(workflow),
            inputs,
            self._replay.digester.of_inputs(inputs),
            lambda: [self._whole_digest(key, workflow)],
        )

    def fingerprint_of(self, workflow: Workflow[Any], use: Use) -> StepFingerprint:
        """Return the fingerprint of a call.

        A chain or group has no parameters, so after a deploy its calls are compared as a whole.
        """
        is_single = not use.inputs.captured
        whole = b"" if is_single else digests.of_workflow(workflow, self._replay.values.encryption)
        return StepFingerprint(arguments=whole, inputs=use.digests)

    def _whole_digest(self, key: Key, workflow: Workflow[Any]) -> bytes:
        """Return the digest of a workflow's calls, or the saved digest if only task names have changed."""
        keys = self._replay.values.encryption
        saved = self._replay.fingerprint(self._replay.stored(key)).arguments
        present = digests.of_workflow(workflow, keys)
        if not digests.differ(saved, present):
            return present
        aliases = max((len(definition.aliases) for definition, _ in calls_of(workflow)), default=0)
        earlier = (digests.of_workflow(workflow, keys, alias=each) for each in range(aliases))
        return present if all(digests.differ(saved, each) for each in earlier) else saved

    async def _node(
        self, op: Operation, workflow: Workflow[Any], bytes_max: int, *, has_input: bool = False
    ) -> Node:
        """Return the tree of a child, whose tasks may inherit `bytes_max` of metadata."""
        root = await self._built(op, workflow, has_input=has_input)
        entries = application_entries(self._context.delivery.metadata)
        for name in (TRACEPARENT, TRACESTATE):  # the submit adds those of its own span
            entries.pop(name, None)
        return self._hooked(op.key, self._inheriting(op.key, root, entries, bytes_max) if entries else root)

    async def _built(self, op: Operation, workflow: Workflow[Any], *, has_input: bool) -> Node:
        """Build the tree of a workflow, and upload its large values."""
        key, task_type = op.key, self._context.delivery.task_type
        build = partial(workflow.to_node, sender=self._connection, sent_with=task_type, has_input=has_input)
        try:
            return build(may_block=False)
        except NeedsUpload:
            return await op.run(transfer(key, partial(build, attempt=self._context)), is_save=True)
        except TqError as error:
            raise refusal(key, error) from None

    def _hooked(self, key: Key, root: Node) -> Node:
        try:
            return self._connection.send_hooks.apply_to_tree(root)
        except BadRequest as error:
            raise refusal(key, error) from None

    def _inheriting(self, key: Key, root: Node, entries: Mapping[str, str], bytes_max: int) -> Node:
        """Copy the parent's metadata `entries` to each task that lacks them, as far as the size limits
        allow.
        """
        size = sum(len(name.encode()) + len(text.encode()) for name, text in entries.items())
        copies_left, left_out = bytes_max // max(size, 1), 0

        def inherit(call: Call) -> Call:
            nonlocal copies_left, left_out
            own, copies_left = call.task, copies_left - 1
            task = own if copies_left < 0 else with_entries(own, {**entries, **own.metadata})
            left_out += task is own
            return call._replace(task=task)

        root = map_calls(root, inherit)
        if left_out:
            self._replay.warn(
                "metadata_not_inherited",
                f"{key}: {left_out:,} of its tasks do not inherit this task's {size:,} bytes of metadata,"
                " which would exceed a size limit",
            )
        return root


def check_flow(key: Key, workflow: object, what: str) -> None:
    try:
        check_workflow(workflow, what)
    except TqError as error:
        raise refusal(key, error) from None


def types_of(workflow: Workflow[Any]) -> tuple[str, ...]:
    """Return a single task's name and aliases, or the placeholder "a chain or group" for other workflows."""
    calls = list(islice(calls_of(workflow), 2))
    return (calls[0][0].name, *calls[0][0].aliases) if len(calls) == 1 else ("a chain or group",)
