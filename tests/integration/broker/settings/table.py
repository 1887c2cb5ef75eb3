"""The broker's settings and their boundary values, read from the models, and in-process brokers.

Settings are given as a dict by dotted name, such as `{"broker.port": 0}`.
"""

import asyncio
import json
from contextlib import asynccontextmanager

from tests.integration.broker.auth.keyring import hash_of
from tests.support.waiting import DEADLINE_S
from tq.broker.auth.setup import tls_of
from tq.broker.lifecycle import Fatal
from tq.broker.node import Node
from tq.clock import SystemClock
from tq.config import BrokerConfig, load_broker, values
from tq.config.settings import settings_of

FIELDS = {".".join(path): field for path, field in settings_of(BrokerConfig)}
TYPES = {name: field.metadata["setting"].value_type for name, field in FIELDS.items()}
SECRET = "a-secret-of-the-test-cluster"
TOKEN = "a-token-of-the-tests"
_UNBOUNDED = (
    values.Text,
    values.FilePath,
    values.Host,
    values.Address,
    values.Peers,
    values.ServerUrl,
    values.WebUrl,
)


def boundaries(value_type):
    """Return the ends of a range, or every choice. Since 0 often means "no limit", 1 is an end too."""
    match value_type:
        case values.Integer(0, highest) if value_type is not values.PORT:
            return [0, 1, highest]
        case values.Integer(lowest, highest) | values.Number(lowest, highest):
            return [lowest, highest]
        case values.Choice(words):
            return list(words)
        case values.Boolean():
            return [False, True]
        case values.Optional(inner) | values.Duration(inner):
            return boundaries(inner)
        case values.Listed(item):
            return [[each] for each in boundaries(item)]
    assert isinstance(value_type, _UNBOUNDED), f"say what the boundaries of {value_type} are"
    return []


def standalone(directory):
    return {
        "broker.host": "127.0.0.1",
        "broker.port": 0,
        "api.rest_port": 0,
        "api.grpc_port": None,
        "persistence.data_dir": str(directory / "data"),
    }


def clustered(own_address, peer_address):
    """The settings that make a broker `n1`, in a cluster with `n2`."""
    return {
        "raft.enabled": True,
        "raft.node_id": "n1",
        "raft.bind": own_address,
        "raft.peers": {"n2": peer_address},
        "raft.secret": SECRET,
    }


def api_key(token=TOKEN, **more):
    return {"name": "tests", "key_hash": hash_of(token), "permissions": ["admin"], **more}


def write(directory, settings):
    """Write a configuration file, and return its path."""
    document = {}
    for name, value in settings.items():
        *sections, key = name.split(".")
        section = document
        for each in sections:
            section = section.setdefault(each, {})
        section[key] = value
    file = directory / "tq.yaml"
    file.write_text(json.dumps(document))
    return str(file)


def validated(directory, settings):
    return load_broker(write(directory, settings))


@asynccontextmanager
async def started(config):
    """Yield a running node and its addresses. Fails if the broker would have exited."""
    exits, clock = [], SystemClock()
    fatal, loop = Fatal(exits.append), asyncio.get_running_loop()
    earlier_handler = loop.get_exception_handler()
    loop.set_exception_handler(fatal.on_loop_error)
    try:
        node = Node(config, clock, fatal, tls=tls_of(config.api, clock))
        addresses = await asyncio.wait_for(node.start(), DEADLINE_S)
        try:
            yield node, addresses
        finally:
            await node.stop(asyncio.Event())
    finally:
        loop.set_exception_handler(earlier_handler)
    assert not exits, "the broker would have exited"
