"""Explanations for a missing leader."""

from collections.abc import Collection, Mapping

from tq.broker.replication.cluster.diagnostics import diagnose_no_leader
from tq.broker.replication.raft.membership import Configuration, MemberSpec

THREE = Configuration.of({"n1": "", "n2": "", "n3": ""}, {})
MISSING = "n2 cannot be reached, and 2 of the 3 voters must be up"


def diagnose(
    configuration: Configuration = THREE,
    *,
    connected: Collection[str] = (),
    refusals: Mapping[str, str] | None = None,
    has_empty_log: bool = False,
) -> tuple[str, ...]:
    """By n1."""
    return diagnose_no_leader(
        configuration, "n1", connected=connected, refusals=refusals or {}, has_empty_log=has_empty_log
    )


def test_with_a_majority_that_can_elect_nothing_stands_in_the_way() -> None:
    assert diagnose(connected=["n2"]) == ()
    assert diagnose(connected=["n2"], refusals={"n3": "n3 is not let in"}) == ("n3 is not let in",)


def test_node_whose_start_would_help_is_named_when_the_other_one_is_refused() -> None:
    assert diagnose(refusals={"n3": "n3 is not let in"}) == (MISSING, "n3 is not let in")


def test_node_that_is_shut_out_names_who_is_missing_to_those_that_could_let_it_in() -> None:
    missing, refused, own = diagnose(refusals={"n3": "n3 refuses this node"}, has_empty_log=True)
    assert (missing, refused) == (MISSING, "n3 refuses this node")
    assert "has an empty log" in own


def test_node_that_waits_to_be_added_says_how_a_new_cluster_begins() -> None:
    joining = Configuration.of({"n2": "", "n3": ""}, {"n1": ""})
    alone = Configuration.of({}, {"n1": ""})
    for said in (
        diagnose(joining, connected=["n2", "n3"], has_empty_log=True),
        diagnose(alone, has_empty_log=True),
    ):
        assert len(said) == 1
        assert "start the nodes without `join`" in said[0]


def test_node_with_another_directory_than_the_cluster_knows_says_that_it_cannot_lead() -> None:
    alone = Configuration.from_specs({"n1": MemberSpec("", disk="uuid/1")})
    assert (
        diagnose_no_leader(alone, "n1", connected=(), refusals={}, has_empty_log=False, disk="uuid/1") == ()
    )
    said = diagnose_no_leader(alone, "n1", connected=(), refusals={}, has_empty_log=False, disk="uuid/2")
    assert len(said) == 1
    assert "another data directory" in said[0]
