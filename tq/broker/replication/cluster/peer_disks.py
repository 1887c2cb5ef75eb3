"""Records the disk id that each peer first connected with.

A node with a new disk has lost its votes and acknowledgements, so it must not count under its old identity
(ID1). Its first disk id is stored durably before it is trusted. Any other is refused until the leader demotes
the node to observer, or it is removed and added again.
"""

import json
import zlib
from pathlib import Path

from tq.broker.rocksdb.files import write_durably
from tq.errors import AuthenticationFailed, StoreDamaged
from tq.telemetry.logs import get_logger

_log = get_logger("raft")

NAME = "peers.json"
PEERS_MAX = 1_000


class PeerDisks:
    def __init__(self, directory: Path, *, is_spare: bool = False) -> None:
        """Load the peers' disk ids.

        Raises StoreDamaged for a corrupt file, unless `is_spare` says that the log has the same data.
        """
        self._path = directory / NAME
        self._known: dict[str, str] = {}
        try:
            document = json.loads(self._path.read_bytes())
            self._known = dict(document["peers"])
            if document["crc32"] != _crc(self._known):
                raise ValueError("checksum")
        except FileNotFoundError:
            return
        except (ValueError, KeyError, TypeError) as error:
            if not is_spare:
                raise StoreDamaged(
                    f"{self._path} is corrupt; verify each peer's data directory, then remove the file"
                ) from error
            self._known = {}
            self._save()
            _log.warning("peers_forgotten", f"{self._path} was corrupt and was reset; the log has its data")

    def check(self, node_id: str, disk: str) -> None:
        """Record a new node's disk id with an fsync. Raises AuthenticationFailed if a known one differs."""
        known = self._known.get(node_id)
        if known == disk:
            return
        if known is not None:
            raise disk_mismatch_error(node_id)
        if len(self._known) >= PEERS_MAX:
            raise AuthenticationFailed(f"cannot accept {node_id}: the limit is {PEERS_MAX} known nodes")
        self._known[node_id] = disk
        self._save()

    def knows(self, node_id: str, disk: str) -> bool:
        """Whether this is the node's recorded disk."""
        return self._known.get(node_id) == disk

    @property
    def nodes(self) -> set[str]:
        return set(self._known)

    def forget(self, node_id: str) -> None:
        """Drop a removed node, so that its id can be reused."""
        if self._known.pop(node_id, None) is not None:
            self._save()

    def _save(self) -> None:
        document = {"peers": self._known, "crc32": _crc(self._known)}
        write_durably(self._path, json.dumps(document, indent=2).encode() + b"\n")


def disk_mismatch_error(node_id: str) -> AuthenticationFailed:
    """Return the error for a node with an unknown disk.

    The message lists three causes, which cannot be told apart here.
    """
    return AuthenticationFailed(
        f"{node_id} connected with another data directory than before. If its data was lost, the leader will"
        " resync it as an observer, provided that a majority has kept its data. If it was not lost, start it"
        f" with the original. If two nodes are named {node_id}, change one node_id"
    )


def _crc(known: dict[str, str]) -> int:
    return zlib.crc32(json.dumps(known, sort_keys=True).encode())
