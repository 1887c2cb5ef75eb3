"""The kinds of node there are, by name."""

from __future__ import annotations

from tests.sim.consensus import NodeFactory
from tests.sim.hardened import HARDENED
from tests.sim.stock import STOCK

MAKES: dict[str, NodeFactory] = {make.name: make for make in (STOCK, HARDENED)}
