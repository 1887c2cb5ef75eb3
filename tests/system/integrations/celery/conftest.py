"""One broker for the package. It requires TLS and a key that has only the documented permissions."""

from contextlib import contextmanager
from typing import NamedTuple

import bcrypt
import pytest

from lab.processes import TCP_ONLY, Process, broker_address, program
from tests.integration.broker.auth.certificates import Authority
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.celery.shop import make_app
from tq import Client
from tq.integrations.celery.endpoint import endpoint_of

SHOP = "tests.system.integrations.celery.shop"
KEY, ADMIN_KEY, READER_KEY = "shop-key", "admin-key", "reader-key"
PERMISSIONS = ["submit_tasks", "read_tasks", "work_tasks", "cancel_tasks", "read_kv", "write_kv"]
PERMISSIONS += ["publish_topics", "subscribe_topics"]
GRACE_S = 2
"""Several tests kill a worker and wait for its tasks."""


class Site(NamedTuple):
    directory: object
    url: str
    ca_path: str
    admin: Client

    def start(self, queue, *command, env=None):
        env = {"SHOP_URL": self.url, "SHOP_QUEUE": queue, "TQ_TLS_CA": self.ca_path, **(env or {})}
        command = [program(command[0]), *command[1:]]
        return Process(command, log_path=self.directory / f"{queue}.log", env=env, directory=ROOT)

    @contextmanager
    def shop(self, queue, pool, name=None, backend=""):
        """Run a worker on a queue of its own. `pool` is one of Celery's, or tq-thread or tq-process."""
        if pool.startswith("tq-"):
            kind = ["--kind", "thread"] if pool == "tq-thread" else []
            command = ["tq-worker", f"{SHOP}:app", "--concurrency", "2", *kind]
        else:
            command = ["celery", "-A", SHOP, "worker", "-P", pool, "-c", "2", "-n", f"{name or queue}@test"]
        with (
            self.start(queue, *command, env={"SHOP_BACKEND": backend}) as process,
            make_app(self.url, queue, backend) as app,
        ):
            wait_until(lambda: self.worker_of(process), what=process.log_tail, every=0.05)
            yield Shop(app, process, self.admin, queue)

    def worker_of(self, process):
        return next((each for each in self.admin.workers() if each.pid == process.pid), None)


class Shop(NamedTuple):
    app: object
    worker: Process
    admin: Client
    queue: str

    def send(self, name, *args, **options):
        return self.app.tasks[name].apply_async(args, **options)

    def ended(self, result):
        """Return the tq task of a result once it has ended."""
        return self.admin.wait_for_tasks([getattr(result, "id", result)], DEADLINE_S)[0]

    def start_blocking(self, name, path, **options):
        result = self.send(name, str(path), **options)
        wait_until(lambda: path.exists() and path.read_text(), what=self.worker.log_tail)
        return result


def _key(name, key, permissions):
    key_hash = bcrypt.hashpw(key.encode(), bcrypt.gensalt(4)).decode()
    return {"name": name, "key_hash": key_hash, "permissions": permissions, "rate_limit_per_second": 100_000}


@pytest.fixture(scope="package")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("celery")
    authority = Authority(directory, "site")
    pair = authority.issue("broker")
    keys = [_key("shop", KEY, PERMISSIONS), _key("admin", ADMIN_KEY, ["admin"])]
    keys.append(_key("reader", READER_KEY, ["read_kv"]))
    settings = {"auth": {"enabled": True, "api_keys": keys}}
    options = ("--tls-cert", pair.cert, "--tls-key", pair.key)
    with start_broker(directory, *TCP_ONLY, *options, settings=settings, grace_s=GRACE_S) as broker:
        address = broker_address(broker)
        url = f"tq://:{KEY}@{address}?tls=1"
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TQ_TLS_CA", authority.path)
            shared = endpoint_of(url).client
            endpoint_of(url.replace(KEY, READER_KEY))  # resolved now, while it finds the authority
        with shared, Client(address, api_key=ADMIN_KEY, tls=authority.trusting()) as admin:
            yield Site(directory, url, authority.path, admin)
