"""How one namespace's components add commands to the log."""

from collections.abc import Callable

from tq.broker.backend import ReplyCallback
from tq.broker.engine.commit.group_commit import GroupCommit, deleted_error
from tq.broker.machine.commands import COMMANDS, Command, RaiseVersion
from tq.broker.machine.gated_fields import find_gated_field
from tq.broker.machine.namespaces import DEFAULT_NUMBER
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.errors import UPGRADE_RETRY_MS, BrokerUnavailable, TqError, Unsupported
from tq.messages import Reply
from tq.version import FLOOR_VERSION


class Proposer:
    def __init__(
        self,
        commit: GroupCommit,
        number: int = DEFAULT_NUMBER,
        version_obstacles: Callable[[int], list[str]] = lambda _: [],
    ) -> None:
        """Create the proposer of the namespace `number`.

        version_obstacles: describes what keeps the cluster below a version.
        """
        self._commit = commit
        self.number = number
        self._version = commit.version
        self._version_obstacles = version_obstacles
        self._largest_output = 0
        self._is_deleted = False
        self.end_lingering = commit.end_lingering
        self.unapplied_by_namespace = commit.unapplied_by_namespace

    @property
    def unapplied_tasks(self) -> int:
        """Submitted tasks that are not applied yet."""
        return self.unapplied_by_namespace.get(self.number, 0)

    @property
    def unapplied_cluster_tasks(self) -> int:
        """The submitted tasks of all namespaces that are not applied yet."""
        return self._commit.unapplied_tasks

    def add(
        self,
        command: Command,
        on_reply: ReplyCallback,
        *,
        tasks: int = 1,
        size: int = 0,
        new: int = 0,
        may_linger: bool = False,
    ) -> None:
        """Add a command to the next entry. `on_reply` receives the machine's reply or an error.

        tasks: roughly how many tasks it touches.
        size: its payload bytes.
        new: how many tasks it may create.
        may_linger: it may wait up to LINGER_SECONDS for other commands.
        """
        if self._commit.is_stopped or self._is_deleted:
            on_reply(deleted_error() if self._is_deleted else _stopping_error())
            return
        if self._version() < SUPPORTED_VERSION and (error := self._check_command(command)):
            on_reply(error)
            return
        if not new and size > self._largest_output * tasks:
            self._largest_output = size // tasks
        self._commit.add((self.number, command, on_reply, tasks, size, new), may_linger)

    def on_deleted(self) -> None:
        """Reject further commands. Those already added get the same error when their entry is applied."""
        self._is_deleted = True

    def take_largest_output(self) -> int:
        """Return the largest result or other value per task that was proposed since the last call, in
        bytes.
        """
        size, self._largest_output = self._largest_output, 0
        return size

    def _check_command(self, command: Command) -> TqError | None:
        if self._version() < FLOOR_VERSION and not isinstance(command, RaiseVersion):
            # So that command has an entry of its own. Other namespaces rise only at the end of that entry.
            return BrokerUnavailable("the cluster version is about to rise; try again", retry_after_ms=20)
        return self._check_features(command)

    def _check_features(self, command: Command) -> TqError | None:
        if error := self.check_version(*COMMANDS[type(command)][1:]):
            return error
        gate = find_gated_field(command, self._version())
        return None if gate is None else self.check_version(*gate)

    def check_version(self, required: int, feature: str) -> TqError | None:
        """Return an error if the cluster version is too low for a feature, on which an older member could
        fail.

        If no member holds the version back, as just after the last one has been upgraded, clients
        retry the error.
        """
        if self._version() >= required:
            return None
        text = f"{feature} needs cluster version {required}, but the current version is {self._version()}"
        if obstacles := self._version_obstacles(required):
            return Unsupported(f"{text}: {'; '.join(obstacles)}", retry_after_ms=UPGRADE_RETRY_MS)
        return BrokerUnavailable(f"{text}: it is about to rise, so try again")


def _stopping_error() -> BrokerUnavailable:
    return BrokerUnavailable("the broker is stopping; try another node or try again", retry_after_ms=1_000)


def ignore_reply(reply: Reply | TqError) -> None:
    """The reply callback for fire-and-forget commands."""
