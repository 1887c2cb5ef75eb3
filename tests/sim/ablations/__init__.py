"""Mutations that each disable a safeguard, or several that cover for each other.

Each names a trap that must detect it: fixed seeds or a scripted scenario. The ids are those in
`replication/DESIGN.md`.
"""

from __future__ import annotations

from tests.sim.ablations.ablation import Ablation, Scene, Seeds
from tests.sim.ablations.driving import DRIVING
from tests.sim.ablations.keeping import KEEPING
from tests.sim.ablations.messages import MESSAGES

ABLATIONS: tuple[Ablation, ...] = MESSAGES + KEEPING + DRIVING

__all__ = ["ABLATIONS", "Ablation", "Scene", "Seeds"]
