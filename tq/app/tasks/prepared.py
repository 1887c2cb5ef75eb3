"""What task functions and signatures hand to their App, and what they need from it."""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from tq.app.sending.handle import ClientProvider, Handle
from tq.app.sending.hooks import SendHooks
from tq.app.sending.namespace_checks import Origin, check_task
from tq.app.sending.plain_sends import note_plain_send
from tq.app.values.classes import ValueTypes
from tq.app.values.offload import Uploads
from tq.app.values.serialization import STANDARD_TYPES, unpack_result
from tq.app.values.typed import Unpack
from tq.client.task import Task
from tq.clock import Clock
from tq.errors import BadRequest
from tq.model.task import TaskSpec
from tq.workflows.tree import Node


class Prepared[R]:
    """A validated, serialized call with its task id, ready for `App.submit_many`.

    upload: offloads a large call and returns its payload, as `Definition.store_call` does. Until then,
    `draft` is the task without one.
    """

    __slots__ = ("_has_random_id", "_has_run_hooks", "app", "draft", "is_raw", "types", "unpack", "upload")

    def __init__(
        self,
        task: TaskSpec,
        *,
        is_raw: bool,
        types: ValueTypes = STANDARD_TYPES,
        app: Origin | None = None,
        upload: Callable[..., bytes] | None = None,
        unpack: Unpack = unpack_result,
        has_random_id: bool = False,
    ) -> None:
        self.app = app
        self.draft = task
        self.is_raw = is_raw
        self.types = types
        self.upload = upload
        self.unpack = unpack
        self._has_random_id = has_random_id
        self._has_run_hooks = False

    @property
    def task(self) -> Task:
        """The task to submit. For a large call, the first use blocks and may raise OffloadFailed."""
        if self.upload is not None:
            upload_calls([self])
        return Task.from_spec(self.draft)

    def _run_hooks(self, hooks: SendHooks) -> None:
        """Apply the `before_send` hooks to the task.

        Only the first send runs them, so that a resend, or the submit after a commit, is the same task.
        """
        if hooks and not self._has_run_hooks:
            self.draft = hooks.apply(self.draft)
            self._has_run_hooks = True


def prepared_calls[R](calls: Iterable[Prepared[R]]) -> list[Prepared[R]]:
    """Return the calls as a list, if `prepare` has made all of them.

    Raises BadRequest for anything else, such as a signature.
    """
    prepared = list(calls)
    for call in prepared:
        if not isinstance(call, Prepared):
            raise BadRequest(
                f"submit_many takes calls from task.prepare(...), not {call!r:.80}; to send signatures"
                " together, use tq.group(...).send()"
            )
    return prepared


def upload_calls[R](calls: Iterable[Prepared[R]]) -> None:
    """Offload the large calls. Blocks, and raises OffloadFailed."""
    uploads = Uploads()
    payloads = [(call, upload(uploads=uploads)) for call in calls if (upload := call.upload) is not None]
    uploads.write()
    for call, payload in payloads:
        call.draft = call.draft._replace(payload=payload)
        call.upload = None


def check_calls[R](sender: Origin, calls: Sequence[Prepared[R]], sent_with: str) -> None:
    """Note a plain send, and apply `check_task` to the calls that other Apps have prepared."""
    plain = (call.draft for call in calls if call._has_random_id and not _keeps_key(call.draft))
    if (task := next(plain, None)) is not None:
        note_plain_send(task.task_type)
    others = {(call.app, call.draft.task_type): None for call in calls if call.app is not sender}
    for owner, task_type in others:
        if owner is not None:
            check_task(sender, owner, task_type, sent_with)


def _keeps_key(task: TaskSpec) -> bool:
    """Whether its unique key outlasts it."""
    return bool(task.unique_key and task.unique_ttl_ms)


class Submitter(ClientProvider, Protocol):
    """The part of an App that a sender uses."""

    clock: Clock
    _send_hooks: SendHooks

    @property
    def has_address(self) -> bool: ...

    @property
    def send_timeout_s(self) -> float | None: ...

    def new_id(self) -> str: ...

    def new_ids(self, count: int) -> list[bytes]: ...

    def submit_specs(self, specs: list[TaskSpec], *, is_start: bool = False) -> list[str]: ...

    async def asubmit_specs(self, specs: list[TaskSpec], *, is_start: bool = False) -> list[str]: ...

    def submit_on_commit[R](self, call: Prepared[R]) -> Handle[R]: ...

    def submit_workflow(self, root: Node) -> str: ...

    async def asubmit_workflow(self, root: Node) -> str: ...
