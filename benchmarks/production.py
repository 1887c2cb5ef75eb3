"""Lone sends to a broker that is configured as in production, while a worker runs the tasks.

It has TLS, an API key with a rate limit, queue limits, and a named namespace with quotas. The task has a
concurrency limit and a rate limit with keys. No limit is reached.
"""

import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import cycle

from benchmarks.deployment import UNREACHED_PER_SECOND, ApiKeys, deployed
from benchmarks.harness import DEPTH_MAX
from benchmarks.senders import Sender, working
from benchmarks.unbatched import PAYLOAD
from tq import App, Client, Concurrency, Rate
from tq.messages import CreateNamespace, NamespaceSettings

CUSTOMERS = 100
QUOTAS = NamespaceSettings(max_waiting=DEPTH_MAX, submit_limit=UNREACHED_PER_SECOND, max_connections=100)


@contextmanager
def sending() -> Iterator[Sender]:
    operator_key = secrets.token_hex(16)
    producer_key = secrets.token_hex(16)
    api_keys: ApiKeys = {
        operator_key: {"name": "operator", "permissions": ["admin"], "namespace": "*"},
        producer_key: {"name": "web", "permissions": ["submit_tasks"], "namespace": "shop"},
    }
    with deployed(1, api_keys) as deployment:
        tls = deployment.tls_context()
        assert tls is not None
        with Client(deployment.addresses, api_key=operator_key, tls=tls) as operator:
            operator.call(CreateNamespace("shop", QUOTAS))
        url = f"tq://{deployment.addresses}/shop"
        worker_env = {"TQ_API_KEY": operator_key, "TQ_TLS_CA": str(deployment.certificate)}
        with (
            working(deployment.directory, url, worker_env),
            Client(url, api_key=operator_key, tls=tls) as observer,
            closing(App(url, api_key=producer_key, tls=tls)) as app,
        ):

            @app.task(
                name="noop",
                concurrency=Concurrency(2, key="{customer}"),
                rate=Rate("100/s", key="{customer}"),
            )
            def notify(payload: str, customer: int) -> None:
                pass

            customers = cycle(range(CUSTOMERS))
            yield Sender.calling(lambda: notify.send(PAYLOAD, next(customers)), observer)
