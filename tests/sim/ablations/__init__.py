"""Mutations that each disable a safeguard, or several that cover for each other.

Each names a trap that must detect it: fixed seeds or a scripted scenario. The ids are those in
`replication/DESIGN.md`.
"""

from tests.sim.ablations.ablation import Ablation, Scenario, Seeds
from tests.sim.ablations.consensus import CONSENSUS
from tests.sim.ablations.messages import MESSAGES
from tests.sim.ablations.old_disks import OLD_DISKS
from tests.sim.ablations.storage import STORAGE

ABLATIONS: tuple[Ablation, ...] = MESSAGES + STORAGE + CONSENSUS + OLD_DISKS

__all__ = ["ABLATIONS", "Ablation", "Scenario", "Seeds"]
