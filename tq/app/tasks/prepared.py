"""Calls that are serialized now and submitted later, in bulk or after a commit."""

from collections.abc import Callable, Iterable, Sequence

from tq.app.sending.connection import AppConnection
from tq.app.sending.handle import Handle
from tq.app.sending.hooks import SendHooks
from tq.app.sending.namespace_checks import check_task
from tq.app.sending.plain_sends import note_plain_send
from tq.app.values.classes import ValueTypes
from tq.app.values.offload import Uploads
from tq.app.values.serialization import STANDARD_TYPES, unpack_result
from tq.app.values.typed import Unpack
from tq.client.task import Task
from tq.errors import BadRequest
from tq.model import ids
from tq.model.task import TaskSpec


class Prepared[R]:
    """A validated, serialized call with its task id, ready for `App.submit_many`.

    upload: offloads a large call and returns its payload, as `Definition.store_call` does. Until then,
    `draft` is the task without one.
    """

    __slots__ = (
        "_has_random_id",
        "_has_run_hooks",
        "connection",
        "draft",
        "is_raw",
        "types",
        "unpack",
        "upload",
    )

    def __init__(
        self,
        task: TaskSpec,
        *,
        is_raw: bool,
        types: ValueTypes = STANDARD_TYPES,
        connection: AppConnection | None = None,
        upload: Callable[..., bytes] | None = None,
        unpack: Unpack = unpack_result,
        has_random_id: bool = False,
    ) -> None:
        self.connection = connection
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


def check_calls[R](sender: AppConnection, calls: Sequence[Prepared[R]], sent_with: str) -> None:
    """Check prepared calls before a bulk submit: that a replay may send them, and that other Apps' fit."""
    plain = (call.draft for call in calls if call._has_random_id and not _keeps_key(call.draft))
    if (task := next(plain, None)) is not None:
        note_plain_send(task.task_type)
    others = {
        (call.connection, call.draft.task_type): None for call in calls if call.connection is not sender
    }
    for owner, task_type in others:
        if owner is not None:
            check_task(sender, owner, task_type, sent_with)


def _keeps_key(task: TaskSpec) -> bool:
    """Whether a task's unique key outlasts the task."""
    return bool(task.unique_key and task.unique_ttl_ms)


def submit_on_commit[R](connection: AppConnection, call: Prepared[R]) -> Handle[R]:
    """Submit a prepared call if the current database transaction commits.

    The handle's task does not exist until then, and never does if a `unique_key` matches another task.
    Raises BadRequest if no framework integration is installed.
    """
    if AppConnection.commit_hook is None:
        raise BadRequest(
            "send_on_commit cannot see the database transaction; in Django, add "
            "'tq.integrations.django' to INSTALLED_APPS, and elsewhere call send after the commit"
        )
    check_calls(connection, [call], "submit_on_commit")
    call._run_hooks(connection.send_hooks)
    upload_calls([call])  # it must fail now, and not after the commit
    AppConnection.commit_hook(connection.owner, call)
    task_id = ids.to_text(call.draft.task_id)
    return Handle(connection, task_id, is_raw=call.is_raw, types=call.types, unpack=call.unpack)
