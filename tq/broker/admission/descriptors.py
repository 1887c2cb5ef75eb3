"""Divides the open file limit between the store and the ports."""

from typing import NamedTuple

from tq.broker.admission.limits import Limits

IDLE_CONNECTIONS_MAX = 10_000
"""Extra idle connections per gRPC port, if the file limit allows: at most 150 MB."""
RESERVED_FILES = 512
"""Descriptors that RocksDB, the log and the listeners may need."""


class FilePlan(NamedTuple):
    """How many descriptors a broker needs, and how many its optional connections get."""

    needed: int
    """The descriptors needed for the store, all ports at their limits, and the reserved connections."""
    wanted: int
    """The soft limit on open files to ask for."""
    reserve: int
    """The extra connections for workers and tq-admin at a full TCP port."""
    idlers: int
    """The idle connections for each gRPC port, beyond `max_connections`."""


def plan_files(limits: Limits, hard: int | None, *, ports: int, grpc_ports: int) -> FilePlan:
    """Serve the store and the ports first, then the reserve, and then idle gRPC connections."""
    fixed = RESERVED_FILES + ports * limits.connections_max + (ports - grpc_ports) * limits.refusals_max
    reserve = limits.connections_max
    idlers = IDLE_CONNECTIONS_MAX
    if hard is not None:
        spare = max(hard - fixed, 0)
        reserve = min(reserve, spare)
        idlers = min(idlers, (spare - reserve) // max(1, grpc_ports))
    # With several namespaces, a full port still admits each one's share.
    wanted = fixed + reserve + grpc_ports * idlers + 2 * limits.connections_max
    return FilePlan(fixed + limits.connections_max, wanted, reserve, idlers)
