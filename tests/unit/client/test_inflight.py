"""One connection of a client, without a socket."""

from tq.client.inflight import InflightRequests
from tq.errors import TooManyConnections
from tq.protocol.connection import Connection, Role


def test_a_broker_may_close_before_it_is_greeted() -> None:
    broker, exchange = Connection(Role.BROKER), InflightRequests("b1:6379")
    broker.send_close(TooManyConnections("full house"))

    exchange.receive(broker.data_to_send())
    exchange.hello(role="worker", token="", name="")

    assert isinstance(exchange.close_reason, TooManyConnections)
