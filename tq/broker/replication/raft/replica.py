"""This node's log, the membership derived from it, and its durable and applied indexes."""

from collections.abc import Callable

from tq.broker.replication.journal.records import EntryId
from tq.broker.replication.raft.interfaces import RaftJournal
from tq.broker.replication.raft.membership import (
    Configuration,
    Membership,
    pack_configuration,
    unpack_configuration,
)
from tq.broker.replication.raft.pysyncobj_adapter import LogView
from tq.errors import StoreDamaged, Unsupported


class Replica:
    """This node's copy of the log, with the membership that it defines.

    applied: the last entry given to the listener. durable_index: the last that survives a crash.
    """

    def __init__(
        self,
        journal: RaftJournal,
        configuration: Configuration,
        *,
        applied: int,
        installed: EntryId | None,
        installed_members: bytes,
        on_members: Callable[[], None],
    ) -> None:
        """Load the membership.

        configuration: used if the journal has none. on_members: called when it may have changed.

        Raises StoreDamaged if the state and journal disagree, or Unsupported for a standalone broker's
        journal.
        """
        self._journal = journal
        self._on_members = on_members
        self.view = LogView(journal)
        self._join(applied, installed, installed_members)
        self.applied = applied
        self.durable_index = journal.base.index if self.view.is_dirty else journal.last.index
        base = unpack_configuration(journal.members) if journal.members else None
        self.membership = Membership(base or configuration)
        for index, data in journal.control_entries():
            self.membership.appended(index, data)

    def append(self, term: int, data: bytes) -> None:
        index = self.view.append(term, data)
        if self.membership.appended(index, data):
            self._on_members()

    def truncate_from(self, index: int) -> None:
        self.durable_index = min(self.durable_index, index - 1)
        self.view.truncate_from(index)
        if self.membership.truncated(index):
            self._on_members()

    def trim(self, upto: int) -> None:
        """Trim up to `upto`, storing the configuration as of the new base."""
        before = self._journal.base.index
        self._journal.trim(min(upto, self.applied))
        base = self._journal.base.index
        if base != before:
            self.view.is_dirty = True  # an idle node would otherwise never free the space
            self._rebase(base, self.membership.as_of(base))

    def reset(self, base: EntryId, members: bytes) -> None:
        """Restart the log after an installed snapshot that ends with `base`."""
        self._journal.reset(base)
        self.view.is_dirty = True
        self._rebase(base.index, unpack_configuration(members) or self.membership.current)
        self.applied = base.index

    def _rebase(self, index: int, configuration: Configuration) -> None:
        self.membership.rebase(index, configuration)
        self._journal.set_members(pack_configuration(configuration))
        self._on_members()

    def _join(self, applied: int, installed: EntryId | None, members: bytes) -> None:
        """Check the journal against the state, and reset it if a snapshot was installed just before."""
        journal = self._journal
        if journal.last.term > journal.term:
            # Only a standalone log has entries from a term it never entered. Two empty peers could elect a
            # leader without them.
            raise Unsupported(
                "the journal belongs to a standalone broker. If it was just restored, empty the directory and"
                " restore again with --cluster. To convert a broker, move its directory to DIR and run"
                " `tq-admin restore DIR --cluster` on every node."
                " If the cluster already has a leader, empty this node's data directory so that it resyncs"
            )
        if installed is not None and installed.index >= journal.base.index:
            is_held = installed.index <= journal.last.index and journal.entry_id(installed.index) == installed
            if not is_held:
                journal.reset(installed)
                journal.set_members(members)
                self.view.is_dirty = True
        if not journal.base.index <= applied <= journal.last.index:
            raise StoreDamaged(
                f"the journal begins with entry {journal.base.index + 1} and ends with {journal.last.index},"
                f" but the store ends with entry {applied}: entries are missing. Move the data directory"
                " aside so that the node resyncs from its peers"
            )
