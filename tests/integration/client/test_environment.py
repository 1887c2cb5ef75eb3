"""A client without an address finds its broker as an App does."""

import pytest

from tests.integration.client.fake_broker import FakeBroker
from tq import AsyncClient, Client


@pytest.fixture
def broker(monkeypatch):
    with FakeBroker() as broker:
        monkeypatch.setenv("TQ_BROKER_ADDR", broker.address)
        monkeypatch.setenv("TQ_API_KEY", "from-the-environment")
        yield broker


async def test_both_clients_read_the_address_and_the_key(broker):
    with Client() as client:
        client.submit_task("mail")
    async with AsyncClient() as client:
        await client.submit_task("mail")
    with Client(api_key="given") as client:
        client.submit_task("mail")

    assert [each.token for each in broker.hellos] == [*["from-the-environment"] * 2, "given"]


def test_the_key_is_not_sent_to_a_given_address(broker, monkeypatch):
    monkeypatch.setenv("TQ_TLS", "true")
    with Client(broker.address) as client:
        client.submit_task("mail")

    assert [each.token for each in broker.hellos] == [""]


def test_the_key_is_not_sent_without_the_tls_that_the_environment_asks_for(broker, monkeypatch):
    monkeypatch.setenv("TQ_TLS", "true")
    with Client(timeout=0.5) as client, pytest.raises(Exception, match="TLS"):
        client.submit_task("mail")

    assert broker.hellos == []
