"""Sentry, initialized as its guide says, reports to a server of this test."""

import gzip
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.interop.programs.deployment import TIMEOUT_S, both_workers, deployed
from tests.support.environments import sdk_environment
from tests.support.waiting import wait_until

SEND = "from with_sentry import divide; print(divide.delay(1, 0).id)"


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    return sdk_environment(tmp_path_factory.mktemp("sentry"), "sentry-sdk", extras=["celery"])


@pytest.fixture
def sentry():
    """Yield a DSN and the list of the (type, payload) items that arrive there."""
    items = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            _, *lines = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"]))).splitlines()
            parts = list(map(json.loads, lines))
            items.extend((head["type"], body) for head, body in zip(parts[::2], parts[1::2], strict=True))
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://key@127.0.0.1:{server.server_port}/1", items
        server.shutdown()


@both_workers
def test_a_failure_is_one_event_and_a_span(environment, sentry, tmp_path, worker):
    dsn, items = sentry

    def has_span():
        return any(kind in ("span", "transaction") and "queue.process" in str(body) for kind, body in items)

    with (
        deployed(environment, tmp_path, "with_sentry.py", LOCAL_DSN=dsn) as site,
        site.start_worker(worker, "with_sentry") as process,
    ):
        task_id = site.run("python", "-c", SEND).strip()
        wait_until(lambda: has_span() and "event" in dict(items), TIMEOUT_S, what=process.log_tail)

    (event,) = [body for kind, body in items if kind == "event"]
    (exception,) = event["exception"]["values"]
    assert (exception["type"], exception["mechanism"]["type"]) == ("ZeroDivisionError", "celery")
    assert (event["transaction"], event["tags"]["celery_task_id"]) == ("divide", task_id)
