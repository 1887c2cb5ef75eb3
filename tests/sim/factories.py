"""The kinds of node there are, by name."""

from tests.sim.consensus import NodeFactory
from tests.sim.hardened import HARDENED
from tests.sim.stock import STOCK

FACTORIES: dict[str, NodeFactory] = {factory.name: factory for factory in (STOCK, HARDENED)}
