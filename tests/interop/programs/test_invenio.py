"""invenio-queues and invenio-indexer poll their queues with `basic_get`."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.interop.programs.deployment import TIMEOUT_S, both_workers, deployed
from tests.support.environments import sdk_environment
from tests.support.waiting import wait_until
from tq import Client

EVENTS = [{"view": number} for number in range(100)]


class BulkApi(BaseHTTPRequestHandler):
    """Stands in for OpenSearch's `_bulk`, and records the ids that it is given."""

    def do_POST(self):
        actions = map(json.loads, self.rfile.read(int(self.headers["Content-Length"])).splitlines()[::2])
        ids = [each["index"]["_id"] for each in actions]
        self.server.indexed += ids
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"items": [{"index": {"status": 201}}] * len(ids)}).encode())


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    overrides = tmp_path_factory.mktemp("overrides") / "overrides.txt"
    overrides.write_text("celery>=5.6")  # invenio-celery asks for 5.4
    packages = ("--overrides", overrides, "invenio-queues", "invenio-indexer[opensearch2]")
    return sdk_environment(tmp_path_factory.mktemp("invenio"), *packages, extras=["celery"])


@pytest.fixture
def search():
    with HTTPServer(("127.0.0.1", 0), BulkApi) as server:
        server.indexed = []
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture
def site(environment, search, tmp_path):
    url = f"http://127.0.0.1:{search.server_port}"
    with deployed(environment, tmp_path, "with_invenio.py", SEARCH_URL=url) as site:
        yield site


def call(site, function):
    return json.loads(site.run("python", "with_invenio.py", function).splitlines()[-1])


def test_a_queue_exists_once_declared_and_gives_what_was_published(site):
    assert call(site, "exists") is False
    call(site, "declare")
    assert call(site, "exists") is True
    call(site, "publish")
    assert [call(site, "consume"), call(site, "consume")] == [EVENTS, []]
    call(site, "delete")
    assert call(site, "exists") is False


@both_workers
def test_tasks_consume_events_and_index_records(site, search, worker):
    call(site, "declare")
    call(site, "publish")
    with site.start_worker(worker, "with_invenio") as process, Client(site.variables["BROKER_URL"]) as client:
        assert call(site, "consume_in_worker") == EVENTS
        ids = call(site, "index_in_worker")

        def has_finished():
            return client.list_tasks(queue="celery", status="completed").total == 2

        wait_until(has_finished, TIMEOUT_S, what=process.log_tail, every=0.1)
        assert search.indexed == ids
        assert client.list_tasks(queue="indexer", status="completed").total == len(ids)
