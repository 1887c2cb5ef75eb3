"""Which disk each node of the cluster was seen with.

A node that comes back with another disk has forgotten what it voted and acknowledged, so it must not count under its
old name (D4). The first disk a node shows is remembered, durably, before it is believed; any other one is refused
until the leader has made the node an observer under its new disk (`steward`), or it was removed and added again.
"""

from __future__ import annotations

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
        """is_spare: what is in it stands in the log, too; then a damaged one is begun anew. Raises StoreDamaged."""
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
                    f"{self._path} is damaged; remove it, and check who claims to be whom"
                ) from error
            self._known = {}
            self._save()
            _log.warning("peers_forgotten", f"{self._path} was damaged and is begun anew: the log has it all")

    def check(self, node_id: str, disk: str) -> None:
        """disk: the node's uuid and disk generation. Raises AuthenticationFailed for another one than before.

        The first time writes and syncs a small file: once per node and life.
        """
        known = self._known.get(node_id)
        if known == disk:
            return
        if known is not None:
            raise disk_mismatch_error(node_id)
        if len(self._known) >= PEERS_MAX:
            raise AuthenticationFailed(f"{PEERS_MAX} nodes were seen already; {node_id} is one too many")
        self._known[node_id] = disk
        self._save()

    def knows(self, node_id: str, disk: str) -> bool:
        """Whether this is the disk that the node was seen with first."""
        return self._known.get(node_id) == disk

    @property
    def nodes(self) -> set[str]:
        return set(self._known)

    def forget(self, node_id: str) -> None:
        """It left the cluster: whoever comes under its name next is new."""
        if self._known.pop(node_id, None) is not None:
            self._save()

    def _save(self) -> None:
        document = {"peers": self._known, "crc32": _crc(self._known)}
        write_durably(self._path, json.dumps(document, indent=2).encode() + b"\n")


def disk_mismatch_error(node_id: str) -> AuthenticationFailed:
    """Nobody can tell from here which of the three it is."""
    return AuthenticationFailed(
        f"{node_id} came with another data directory than before. If its own is lost, a leader lets it in again as an "
        f"observer; if not, start it with its own; if two nodes call themselves {node_id}, give one another node_id"
    )


def _crc(known: dict[str, str]) -> int:
    return zlib.crc32(json.dumps(known, sort_keys=True).encode())
