"""The directory of namespaces."""

import pytest

from tests.unit.broker.machine.harness import START_MS, Broker
from tq.broker.machine import namespaces
from tq.broker.machine.commands import AddNamespace, ChangeNamespace, RaiseVersion, RemoveNamespace
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.errors import BadRequest, NamespaceNotFound
from tq.messages import Done, NamespaceSettings

SETTINGS = NamespaceSettings(max_waiting=5, submit_limit=7)


@pytest.fixture
def broker():
    broker = Broker()
    broker.apply(RaiseVersion(SUPPORTED_VERSION))
    broker.apply(AddNamespace("shop", SETTINGS))
    return broker


def stored(broker):
    return broker.node.restart().machine.namespaces.by_name


def test_adding_a_namespace_is_idempotent(broker):
    broker.now_ms += 1

    assert broker.apply(AddNamespace("shop", SETTINGS)).replies == [Done()]
    assert stored(broker)["shop"] == (1, "shop", START_MS, SETTINGS)


def test_a_change_can_set_zero_and_keeps_the_settings_that_it_omits(broker):
    broker.apply(ChangeNamespace("shop", (None, 0)))

    assert stored(broker)["shop"].settings == SETTINGS._replace(submit_limit=0)


def test_the_number_of_a_deleted_namespace_is_not_reused_after_a_restart(broker):
    broker.apply(RemoveNamespace("shop"))
    assert list(stored(broker)) == ["default"]
    broker.node = broker.node.restart()

    broker.apply(AddNamespace("shop", SETTINGS))

    assert stored(broker)["shop"].number == 2


@pytest.mark.parametrize(
    ("command", "error", "text"),
    [
        (AddNamespace("shop", NamespaceSettings()), BadRequest, "other settings"),
        (AddNamespace("third", SETTINGS), BadRequest, "the limit"),
        (ChangeNamespace("absent", (1,)), NamespaceNotFound, "'absent'"),
        (RemoveNamespace("absent"), NamespaceNotFound, "'absent'"),
        (RemoveNamespace("default"), BadRequest, "cannot be deleted"),
    ],
)
def test_a_rejected_command_changes_nothing(broker, monkeypatch, command, error, text):
    monkeypatch.setattr(namespaces, "NAMESPACES_MAX", 2)
    before = stored(broker)

    (reply,) = broker.apply(command).replies

    assert isinstance(reply, error) and text in reply.text
    assert stored(broker) == before


def test_an_entry_has_an_empty_result_only_for_a_machine_without_commands(broker):
    assert broker.apply().is_empty
    assert not broker.apply(RemoveNamespace("absent")).is_empty
