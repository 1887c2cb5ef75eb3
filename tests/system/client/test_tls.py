"""The clients over TLS, in every flavour."""

import shutil
import ssl
from pathlib import Path

import pytest

from tests.integration.broker.auth.certificates import Authority
from tests.integration.client.driver import FLAVOURS, ClientDriver
from tests.integration.client.fake_broker import FakeBroker, Fault
from tq import messages
from tq.client.task import Task
from tq.client.tls import context_of_environment
from tq.errors import AuthenticationFailed, BrokerUnavailable, TqError
from tq.model import ids

pytestmark = pytest.mark.parametrize("flavour", FLAVOURS)


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"), "test")


@pytest.fixture
def at_broker(authority: Authority) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("broker"))
    return context


@pytest.fixture
def trusting(authority: Authority) -> ssl.SSLContext:
    return authority.trusting()


def test_large_batches_and_results_pass_and_a_lost_connection_is_made_again(
    flavour: str, at_broker: ssl.SSLContext, trusting: ssl.SSLContext
) -> None:
    with FakeBroker(tls=at_broker) as broker, ClientDriver(flavour, broker.address, tls=trusting) as client:
        payload = bytes(range(256)) * 12_000
        task_ids = client.submit_tasks([Task("mail", payload)] * 3)
        broker.finish(ids.from_text(task_ids[0]), result=payload)
        assert client.wait_for_result(task_ids[0], timeout=20) == payload
        broker.plan(messages.Submit, Fault.CUT_AFTER)
        client.submit_task("mail")
        assert len(broker.order) == 4


def test_a_new_connection_uses_the_last_usable_ca_file(
    flavour: str, authority: Authority, at_broker: ssl.SSLContext, tmp_path: Path
) -> None:
    ca = Path(Authority(tmp_path, "old").path)
    tls = context_of_environment({"TQ_TLS_CA": str(ca)})
    with FakeBroker(tls=at_broker) as broker:

        def connect() -> None:
            with ClientDriver(flavour, broker.address, tls=tls) as client:
                client.ping()

        shutil.copy(authority.path, ca)
        connect()
        ca.write_text("half a certificate")
        connect()
        ca.unlink()
        connect()
        Authority(tmp_path, "old")  # writes another CA to the same file
        with pytest.raises(AuthenticationFailed, match="not trusted"):
            connect()


def test_untrusted_certificate_is_rejected_immediately(flavour: str, at_broker: ssl.SSLContext) -> None:
    with FakeBroker(tls=at_broker) as broker, ClientDriver(flavour, broker.address, tls=True) as client:
        with pytest.raises(AuthenticationFailed, match="certificate"):
            client.ping()
        assert not broker.hellos


def test_client_never_falls_back_to_plaintext(flavour: str, trusting: ssl.SSLContext) -> None:
    with FakeBroker() as broker, ClientDriver(flavour, broker.address, tls=trusting, timeout=0.5) as client:
        with pytest.raises(TqError):
            client.ping()
        assert not broker.hellos


def test_client_without_tls_gets_broker_unavailable(flavour: str, at_broker: ssl.SSLContext) -> None:
    with (
        FakeBroker(tls=at_broker) as broker,
        ClientDriver(flavour, broker.address, timeout=0.5) as client,
        pytest.raises(BrokerUnavailable),
    ):
        client.ping()
