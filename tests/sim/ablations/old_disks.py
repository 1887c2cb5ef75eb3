"""Ablations of the safeguards against old and empty disks: ID3 and ID4."""

from tests.sim.ablations.ablation import Ablation, Scenario, Seeds, edited
from tests.sim.schedule import Fault
from tests.unit.broker.replication import test_inbound
from tq.broker.replication.raft.core import RaftCore
from tq.broker.replication.raft.elections import Elections
from tq.broker.replication.raft.inbound import MessageHandler
from tq.broker.replication.raft.replicator import Replicator

_FAST = {"latency": (0.0005, 0.003)}
_OLD_DISK = (Fault(3.0, "old_disk", 0, 1, 1.0),)

OLD_DISKS = (
    Ablation(
        "ID3",
        "the leader names a node with an old disk",
        (edited(RaftCore, "status", ("if each.has_lost_entries", "if False")),),
        Seeds("I44 old disk not named", (), (1,), _FAST, faults=_OLD_DISK),
    ),
    Ablation(
        "ID3",
        "a leader that needs a node with an old disk steps down",
        (edited(MessageHandler, "_on_ack", (" and not self._sender.peers[peer].has_lost_entries", "")),),
        Seeds("I45 stuck on an old disk", (), (1,), _FAST, faults=_OLD_DISK),
    ),
    Ablation(
        "ID3",
        "an idle leader notices an old disk",
        (edited(Replicator, "on_ack", ("progress.has_lost_entries = True", "pass")),),
        Scenario(test_inbound.test_idle_leader_names_a_follower_until_it_returns_with_its_entries),
    ),
    Ablation(
        "ID4",
        "an empty node needs every pre-vote",
        (edited(Elections, "_is_enough", ("if self._forms_with_all and", "if False and")),),
        Seeds("I46 second history", (), (1,), _FAST | {"forms_with_all": True}),
    ),
)
