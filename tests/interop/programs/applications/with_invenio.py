"""An Invenio application with an event queue and the bulk indexer. As a script, it calls a function."""

import json
import os
import sys
from pathlib import Path

from flask import Flask
from invenio_celery import InvenioCelery
from invenio_db import InvenioDB, db
from invenio_indexer import InvenioIndexer
from invenio_indexer.api import RecordIndexer
from invenio_queues import InvenioQueues
from invenio_queues.proxies import current_queues
from invenio_records import InvenioRecords, Record
from invenio_search import InvenioSearch
from kombu import Exchange

EVENTS = 100
RECORDS = 600
"""More than one request of the bulk indexer."""

site = Flask("site")
site.config.update(
    BROKER_URL=os.environ["BROKER_URL"],
    CELERY_BROKER_URL=os.environ["BROKER_URL"],
    CELERY_RESULT_BACKEND=os.environ["BROKER_URL"],
    SQLALCHEMY_DATABASE_URI=f"sqlite:///{Path('site.db').resolve()}",
    SEARCH_HOSTS=[os.environ["SEARCH_URL"]],
    INDEXER_RECORD_TO_INDEX="with_invenio:index_of",
    QUEUES_DEFINITIONS=[
        {"name": "views", "exchange": Exchange("events", "direct", delivery_mode="transient")}
    ],
)
for extension in (InvenioDB, InvenioRecords, InvenioSearch, InvenioIndexer, InvenioQueues):
    extension(site)
app = InvenioCelery(site).celery


@app.task(name="consume")
def consume():
    return list(current_queues.queues["views"].consume())


def index_of(record):
    return "records"


def exists():
    return current_queues.queues["views"].exists


def declare():
    current_queues.declare()


def delete():
    current_queues.delete()


def publish():
    current_queues.queues["views"].publish([{"view": number} for number in range(EVENTS)])


def consume_in_worker():
    return consume.delay().get(timeout=300)


def index_in_worker():
    from invenio_indexer.tasks import process_bulk_queue

    db.create_all()
    ids = [str(Record.create({"number": number}).id) for number in range(RECORDS)]
    db.session.commit()
    RecordIndexer().bulk_index(ids)
    process_bulk_queue.delay()
    return ids


if __name__ == "__main__":
    with site.app_context():
        print(json.dumps(globals()[sys.argv[1]]()))
