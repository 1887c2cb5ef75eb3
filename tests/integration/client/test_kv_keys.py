"""Listing and deleting keys, from the clients and tq-admin."""

import pytest

from tests.support.admin import Admin
from tq import AsyncClient, BadRequest, Client
from tq.broker.storage.memory import MemoryStore
from tq.messages import KvList
from tq.model.limits import TEXT_CHARS_MAX

KEYS = ["a", "b", "b:1", "b:2", "b:é", "b:\U0010ffff", "c"]


@pytest.fixture
def client(tq_broker):
    with Client(tq_broker.address) as client:
        for key in reversed(KEYS):
            client.kv.put_nowait(key, b"12")
        client.kv.put("b:1", b"345", field="other")
        client.kv.flush()
        yield client


def names(client, prefix=""):
    return [each.key for each in client.kv.keys(prefix, page_size=2)]


@pytest.mark.parametrize("prefix", ["", "b", "b:", "b:é", "z"])
def test_pages_hold_each_key_with_the_prefix_once_and_in_order(client, prefix):
    assert names(client, prefix) == [key for key in KEYS if key.startswith(prefix)]


async def test_keys_come_with_their_counts_and_sizes(client, tq_broker):
    async with AsyncClient(tq_broker.address) as other:
        assert [each async for each in other.kv.keys("b:1")] == [("b:1", 2, 5)]
    assert client.call(KvList("a", start="c")).keys == ()
    with pytest.raises(BadRequest, match="limit"):
        next(client.kv.keys(page_size=0))


def test_page_reads_only_its_own_rows(client, monkeypatch):
    scan, rows = MemoryStore.scan, []

    def counting_scan(*arguments, **options):
        for row in scan(*arguments, **options):
            rows.append(row)
            yield row

    monkeypatch.setattr(MemoryStore, "scan", counting_scan)
    assert client.call(KvList(start="b", limit=2)).next_start == "b:2"
    assert len(rows) == 3


def test_long_keys_end_a_page_early(client):
    for number in range(300):
        client.kv.put_nowait(f"x{number}".ljust(TEXT_CHARS_MAX, "\U0001f600"), b"")
    assert len(list(client.kv.keys("x"))) == 300
    assert client.call(KvList("x")).next_start


def test_admin_lists_keys(client, tq_broker):
    admin = Admin(tq_broker.address)
    assert admin.document("kv", "list", "--prefix", "b:", "--limit", "1") == {
        "keys": [{"key": "b:1", "field_count": 2, "value_bytes": 5}],
        "has_more": True,
    }
    assert "b:2" in admin.run("kv", "list", "--limit", "0").out


def test_admin_deletes_keys_by_name_and_by_prefix_once_confirmed(client, tq_broker):
    admin = Admin(tq_broker.address)
    for arguments in (("--prefix", "b"), ("--yes",), ("a", "--prefix", "b", "--yes")):
        assert admin.run("kv", "delete", *arguments).exit_code == 2
    assert names(client) == KEYS

    assert admin.document("kv", "delete", "b", "b:", "--yes") == {"deleted": 1, "value_bytes": 2}
    assert admin.document("kv", "delete", "--prefix", "b", "--yes") == {"deleted": 4, "value_bytes": 11}
    assert names(client) == ["a", "c"]
