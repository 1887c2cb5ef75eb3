"""Validation of membership changes and leadership transfers."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

import pytest

from tests.support.logged import logged
from tq.broker.replication.cluster.reconfiguration import Reconfigurator
from tq.broker.replication.raft.membership import Configuration
from tq.errors import BadRequest, BrokerUnavailable, TqError


class Log:
    """The log of n1, which leads. n2 has everything, n3 lacks a thousand entries, and so on."""

    is_leader = True
    knows_members = True
    last_index = 2_000
    status = SimpleNamespace(match={"n2": 2_000, "n3": 1_000, "n4": 1_000}, last_index=2_000)

    def __init__(self, configuration: Configuration) -> None:
        self.configuration = configuration
        self.calls: list[object] = []
        self.unfit: set[str] = set()

    def has_caught_up(self, node: str) -> bool:
        return self.last_index - self.status.match.get(node, 0) <= 256

    def is_responsive(self, node: str) -> bool:
        return node != "frozen"

    async def transfer(self, target: str) -> None:
        self.calls.append(target)

    async def change_members(self, wanted: Configuration) -> None:
        self.calls.append(wanted)


def of(voters: str) -> Configuration:
    return Configuration.of({name: f"{name}:1" for name in voters.split()}, {})


def reconfigurator_of(log: Log) -> Reconfigurator:
    """Build the reconfigurator of n1, to which n4 is not connected."""
    return Reconfigurator(
        "n1",
        log,
        asyncio.get_running_loop(),
        is_connected=lambda node: node != "n4",
        disk_of=lambda _: "",
        missing_at=probe_unreachable,
        unfit=log.unfit,
    )


async def probe_unreachable(node: str, address: str) -> str:
    return "connection refused"


async def error_of(log: Log, action: Callable[[Reconfigurator], Awaitable[None]]) -> TqError | None:
    """Run the action on n1 and return its error, if any."""
    reconfigurator = reconfigurator_of(log)
    try:
        await action(reconfigurator)
    except TqError as error:
        return error
    return None


@pytest.mark.parametrize(
    ("target", "kind", "text"),
    [
        ("n4", BadRequest, "n4 is not connected"),
        ("frozen", BadRequest, "frozen is not responding"),
        ("n3", BrokerUnavailable, "n3 is 1000 entries behind"),
    ],
    ids=["disconnected", "frozen", "behind"],
)
async def test_transfer_to_an_unfit_target_is_rejected_at_once(
    target: str, kind: type[TqError], text: str
) -> None:
    log = Log(of("n1 n2 n3 n4 frozen"))
    error = await error_of(log, lambda n1: n1.transfer(target))
    assert isinstance(error, kind)
    assert text in error.text
    assert log.calls == []


async def test_responsive_up_to_date_voter_can_take_over() -> None:
    log = Log(of("n1 frozen n2 n3 n4"))
    log.status = SimpleNamespace(match={"frozen": 2_000, "n2": 2_000, "n3": 1_000}, last_index=2_000)
    assert await error_of(log, lambda n1: n1.transfer("n2")) is None
    assert await error_of(log, lambda n1: n1.transfer()) is None
    assert log.calls == ["n2", "n2"]


@pytest.mark.parametrize(
    ("ages_s", "unfit", "successor"),
    [
        ({"ahead": 5.0, "close": 40.0}, "", "close"),
        ({"ahead": 61.0, "close": 900.0}, "", "ahead"),
        ({"ahead": 5.0, "behind": 900.0}, "", "ahead"),
        ({"ahead": 5.0, "close": 900.0}, "close", "ahead"),
        ({"ahead": 5.0, "close": 900.0}, "ahead close", "ahead"),
        ({"ahead": 5.0, "frozen": 900.0}, "", "ahead"),
        ({"close": 0.1}, "", "close"),
    ],
    ids=["older", "both settled", "lagging", "unfit", "all unfit", "frozen", "only one"],
)
async def test_stopping_leader_prefers_a_voter_that_has_not_just_returned(
    ages_s: dict[str, float], unfit: str, successor: str
) -> None:
    log = Log(of(" ".join(["n1", *ages_s])))
    log.status = SimpleNamespace(match={"ahead": 2_000, "close": 1_990, "behind": 1_000, "frozen": 2_000})
    log.unfit.update(unfit.split())

    assert await error_of(log, lambda n1: n1.transfer(connected_seconds=ages_s.__getitem__)) is None
    assert log.calls == [successor]


async def test_last_voter_cannot_be_removed_or_transfer_leadership() -> None:
    log = Log(of("n1"))
    assert isinstance(await error_of(log, lambda n1: n1.remove_node("n1")), BadRequest)
    assert isinstance(await error_of(log, lambda n1: n1.transfer()), BadRequest)
    assert log.calls == []


@pytest.mark.parametrize(
    ("node", "address"),
    [
        ("n5", "a..b:7379"),
        ("n5", f"{'a' * 64}.example:7379"),
        ("n5", "[::1:7379"),
        ("n5", "0.0.0.0:7379"),
        ("n5", "host5:0"),
        ("n5", "host5:70000"),
        ("n5", "host5"),
        ("n/5", "host5:7379"),
        ("n" * 65, "host5:7379"),
        ("", "host5:7379"),
    ],
    ids=[
        "empty label",
        "long label",
        "bracket",
        "any",
        "port 0",
        "port",
        "no port",
        "name",
        "long name",
        "no name",
    ],
)
async def test_invalid_id_or_address_is_rejected(node: str, address: str) -> None:
    log = Log(of("n1 n2"))
    assert isinstance(await error_of(log, lambda n1: n1.add_node(node, address, votes=True)), BadRequest)
    assert log.calls == []


@pytest.mark.parametrize(
    ("node", "address"),
    [("n5", "host-5.example:7379"), ("n5", "[::1]:7379"), ("10.0.0.5:7379", "10.0.0.5:7379")],
    ids=["name", "version 6", "of a plain list"],
)
async def test_valid_id_and_address_are_accepted(node: str, address: str) -> None:
    log = Log(of("n1 n2"))
    assert await error_of(log, lambda n1: n1.add_node(node, address, votes=True)) is None
    assert len(log.calls) == 1


async def test_unreachable_new_address_is_rejected() -> None:
    log = Log(of("n1 n2"))
    error = await error_of(log, lambda n1: n1.add_node("n2", "n2:2", votes=True))
    assert isinstance(error, BadRequest)
    assert "n2 was not found at n2:2: connection refused" in error.text
    assert log.calls == []
    assert await error_of(log, lambda n1: n1.add_node("n2", "n2:1", votes=False)) is None


async def test_stuck_follower_is_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only n3 is stuck: n2 is up to date, n4 disconnected, n5 advancing and `frozen` unresponsive."""
    monkeypatch.setattr("tq.broker.replication.cluster.reconfiguration.POLL_SECONDS", 0.001)
    monkeypatch.setattr("tq.broker.replication.cluster.reconfiguration.STALL_SECONDS", 0.5)
    log = Log(of("n1 n2 n3 n4 n5 frozen"))
    match = {"n2": 2_000, "n3": 1_000, "n4": 1_000, "n5": 1, "frozen": 1_000}
    log.status = SimpleNamespace(match=match, last_index=2_000)

    with logged() as output:
        reconfigurator = reconfigurator_of(log)
        reconfigurator.start()
        deadline = asyncio.get_running_loop().time() + 60
        while len(output.lines("peer_stands_still")) < 2 and asyncio.get_running_loop().time() < deadline:
            log.status.match["n5"] += 1
            await asyncio.sleep(0)
        reconfigurator.stop()
    lines = output.lines("peer_stands_still")
    assert {line["peer"] for line in lines} == {"n3"}
    assert "n3 is 1000 entries behind and has made no progress" in lines[0]["message"]
