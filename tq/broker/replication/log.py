"""The log interface: `LocalLog` on a single broker, `RaftLog` in a cluster.

`tests/integration/conformance` checks this contract:

- `on_commit(index, data)` runs on the event loop, in order, once per entry: first for retained entries above
  `after`, then for each new commit. Indexes skip only Raft's own entries. On the proposing node, `data` is
  the same object that was proposed.
- The future from `propose` yields the index after `on_commit` has run, raises an *unavailable* error if the
  entry was not committed, or raises OutcomeUnknown.
- It yields only after the entry's fsync, on a majority in a cluster.
- Corruption raises StoreDamaged with the file and a remedy. A failed write or sync goes to `on_fatal`.
"""

from asyncio import Future
from collections.abc import Callable
from typing import Protocol

OnCommit = Callable[[int, bytes], None]
OnFatal = Callable[[BaseException], None]


class ReplicatedLog(Protocol):
    @property
    def first_index(self) -> int:
        """Lowest index still held; last_index + 1 when none is."""
        ...

    @property
    def last_index(self) -> int: ...

    @property
    def is_leader(self) -> bool: ...

    async def start(self, after: int, on_commit: OnCommit) -> None:
        """Replay every held entry above `after`, then accept proposals.

        Raises StoreDamaged when the entry after+1 should be there and is not.
        """
        ...

    def propose(self, data: bytes) -> Future[int]:
        """Append one entry. The previous proposal must have completed.

        A log that syncs on the event loop calls `on_commit` before this returns.
        """
        ...

    def release(self, upto: int) -> None:
        """Allow trimming through `upto`, which is durable in the store."""
        ...

    async def close(self) -> None: ...
