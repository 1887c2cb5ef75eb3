"""The commands of the key-value store, against a dictionary."""

from random import Random

import pytest

from tests.unit.broker.machine.harness import Broker
from tq.broker.engine.kv import collector
from tq.broker.engine.kv.reader import read_page
from tq.broker.machine import kv_rows
from tq.broker.machine.commands import DeleteField, ExpireFields, PutField, RaiseVersion, ReclaimFields
from tq.broker.storage.memory import MemoryStore
from tq.broker.tables import KV_TABLE
from tq.messages import KvGet

KEYS, FIELDS = ("a", "ab", "é"), ("", "e", "x", "ü")


@pytest.fixture
def broker():
    raised = Broker()
    raised.apply(RaiseVersion(2))
    return raised


def store_of(broker):
    store = MemoryStore()
    store.write([(KV_TABLE, key, row) for key, row in broker.node.rows.tables[KV_TABLE].items()])
    return store


def contents(broker):
    return {(item.key, item.field): item.value for item in read_page(store_of(broker), KvGet(KEYS)).items}


def due(broker):
    return collector.find_due(store_of(broker), 0, broker.now_ms).commands


def collect(broker):
    while commands := due(broker):
        broker.apply(*commands)


def test_resent_put_changes_nothing_and_is_still_answered_as_written(broker):
    put = PutField("a", "", b"1", ttl_ms=1_000, seal=True, put_id=7)
    broker.apply(put)
    rows = dict(broker.node.rows.tables[KV_TABLE])
    broker.now_ms += 10

    assert broker.apply(put, put._replace(put_id=8)).replies == [(True, 1), (False, 1)]
    assert broker.node.rows.tables[KV_TABLE] == rows
    assert broker.machine.kv.changes == []


def test_seal_ends_with_the_ttl_and_a_late_expiry_spares_the_new_value(broker):
    broker.apply(PutField("a", "", b"1", ttl_ms=1_000, seal=True))
    broker.now_ms += 1_000
    found = due(broker)

    assert broker.apply(PutField("a", "", b"2", ttl_ms=1_000), *found).replies[0] == (True, 1)
    assert contents(broker) == {("a", ""): b"2"}


def test_deleting_a_key_writes_a_fixed_number_of_rows_and_the_rest_follows_in_steps(broker):
    broker.apply(*[PutField("a", str(number), b"v") for number in range(1_200)])

    assert len(broker.apply(DeleteField("a")).writes) == 4
    assert broker.apply(PutField("a", "5", b"new")).replies == [(True, 1)]
    steps = []
    while commands := due(broker):
        steps += [len(command.fields) for command in commands]
        broker.apply(*commands, *commands)

    assert steps == [500, 500, 200]
    assert contents(broker) == {("a", "5"): b"new"}
    assert len(broker.node.rows.tables[KV_TABLE]) == 4


def test_expiry_of_a_deleted_keys_field_spares_its_successor(broker):
    broker.apply(PutField("a", "", b"old", ttl_ms=5))
    generation = broker.machine.state.sequence
    broker.apply(DeleteField("a"), PutField("a", "", b"new"))
    deleted_ms = broker.now_ms
    broker.now_ms += 5

    broker.apply(
        ExpireFields((("a", generation, ""),) * 2), ReclaimFields(deleted_ms, generation, ("",), None)
    )

    assert contents(broker) == {("a", ""): b"new"}
    assert broker.machine.kv.totals == (1, 1, 3, 0)


@pytest.mark.bulk
@pytest.mark.parametrize("seed", range(4))
def test_random_commands_match_a_model_on_every_replica_and_leave_no_rows(broker, seed, monkeypatch):
    monkeypatch.setattr(collector, "STEP_FIELDS_MAX", 2)
    rng, model = Random(seed), {}
    for step in range(150):
        commands, written = [], []
        for _ in range(rng.randint(1, 4)):
            key, field = rng.choice(KEYS), rng.choice(FIELDS)
            if rng.random() < 0.2:
                field = rng.choice((field, None))
                commands.append(DeleteField(key, field))
                model = {at: held for at, held in model.items() if at[0] != key or field not in (None, at[1])}
                written.append(())
                continue
            put = PutField(key, field, b"%d" % step, rng.choice((0, 15, 90)), rng.random() < 0.3)
            is_free = not model.get((key, field), (b"", 0, False))[2]
            if is_free:
                model[key, field] = (put.value, put.ttl_ms and broker.now_ms + put.ttl_ms, put.seal)
            commands.append(put)
            written.append((is_free, sum(at[0] == key for at in model)))
        assert broker.apply(*commands).replies == written
        broker.now_ms += rng.randint(0, 20)
        collect(broker)
        model = {at: held for at, held in model.items() if not 0 < held[1] <= broker.now_ms}
        assert contents(broker) == {at: held[0] for at, held in model.items()}
        sizes = [len(held[0]) for held in model.values()]
        assert broker.machine.kv.totals[:3] == (len({key for key, _ in model}), len(sizes), sum(sizes))
        if step % 10 == 0:
            broker.node = broker.node.restart()

    assert broker.replay().rows.tables == broker.node.rows.tables
    broker.apply(*map(DeleteField, KEYS))
    collect(broker)
    assert broker.node.rows.tables[KV_TABLE] == {kv_rows.TOTALS_ROW: kv_rows.Totals().pack()}


@pytest.mark.parametrize(
    ("key", "field", "left"), [("a", "x", ["y"]), ("a", "absent", ["x", "y"]), ("absent", "x", ["x", "y"])]
)
def test_deleting_a_field_leaves_the_others(broker, key, field, left):
    broker.apply(PutField("a", "x", b"12"), PutField("a", "y", b"12"))

    broker.apply(DeleteField(key, field))

    assert contents(broker) == {("a", each): b"12" for each in left}
    assert broker.machine.kv.totals[:3] == (1, len(left), 2 * len(left))


def test_a_key_ends_when_its_last_field_expires(broker):
    broker.apply(PutField("a", "", b"1", ttl_ms=1_000))
    broker.now_ms += 1_000

    collect(broker)

    assert broker.node.rows.tables[KV_TABLE] == {kv_rows.TOTALS_ROW: kv_rows.Totals().pack()}


@pytest.mark.parametrize(
    ("prefix", "start_key", "found"),
    [("", "", ["a", "ab", "é"]), ("a", "", ["a", "ab"]), ("a", "ab", ["ab"]), ("é", "a", ["é"])],
)
def test_a_key_range_has_the_keys_with_the_prefix_from_the_start_key(broker, prefix, start_key, found):
    broker.apply(*[PutField(key, "", b"1") for key in KEYS])

    rows = store_of(broker).scan(KV_TABLE, *kv_rows.key_range(prefix, start_key))

    assert [kv_rows.key_of(row_key) for row_key, _ in rows] == found
