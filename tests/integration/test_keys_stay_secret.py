"""No error, traceback, log line or repr shows an API key or an encryption key, however it was given.

Every way of giving a key is a row of WAYS, and is tried with every key of KEYS. A way yields the objects that
hold the key. Their reprs, whatever they raise, and all that is printed or logged must be free of it.
"""

import asyncio
import json
import logging
import os
import socket
import subprocess
import sys
import traceback
from base64 import urlsafe_b64encode
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from threading import Event
from typing import NamedTuple
from unittest import mock
from urllib.parse import quote

import bcrypt
import grpc
import pytest
import typer
from celery import Celery
from websockets.sync.client import connect

from lab.processes import program
from tests.support.admin import Admin
from tests.support.logged import logged
from tests.support.nodes import node
from tests.support.waiting import DEADLINE_S
from tq import App, AsyncClient, AuthenticationFailed, Client, Encryption
from tq.admin.main import make_app
from tq.broker import main as broker_main
from tq.broker.auth import api_keys
from tq.config import ConfigProblems, load_broker, load_worker
from tq.integrations import rustq
from tq.integrations.broker_url import parse_broker_url
from tq.integrations.celery import endpoint
from tq.integrations.outbox.namespaces import Selection
from tq.model.parsing import parse_address
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub
from tq.protocol.connection import Connection, Role
from tq.worker import main as worker_main
from tq.worker.embedded import ConnectOptions
from tq.worker.settings import startup_settings, worker_options

MARKS = ("Zq7Xw", "Vk9Jr")
"""Every key has both, so that an error that quotes only its start or its end is noticed too."""
VALID = "Zq7Xw-valid-key-Vk9Jr"
WRONG = "Zq7Xw-wrong-key-Vk9Jr"
KEYS = [
    VALID,
    WRONG,
    *(VALID + end for end in ("\r", " ", "é", "x" * 2_000)),
    *(start + VALID for start in ("\ufeff", "\udcff\udcfe")),
]
SYNTAX_KEYS = [
    *(start + VALID for start in "*&!|>%@`[{'\""),
    *(middle.join(MARKS) for middle in (" ", "\t", "\n", "\x1b", "${", "@", "/", "?", "#", ":", "\\")),
]
"""These mean something in YAML, a URL or a header."""


class Site(NamedTuple):
    """A broker that requires a key, and a directory for files."""

    tcp: str
    rest: str
    grpc: str
    directory: Path

    def url(self, key):
        return f"tq://:{key}@{self.tcp}"

    def file(self, text, encoding="utf-8"):
        path = self.directory / "given.yaml"
        path.write_bytes(text.encode(encoding, "surrogatepass"))
        return str(path)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory, started, is_done = tmp_path_factory.mktemp("keys"), Future(), Event()
    entry = {"name": "ops", "key_hash": bcrypt.hashpw(VALID.encode(), bcrypt.gensalt(4)).decode()}
    entry |= {"permissions": ["admin"], "rate_limit_per_second": 100_000}
    (directory / "tq.yaml").write_text(json.dumps({"auth": {"enabled": True, "api_keys": [entry]}}))
    flags = {"host": "127.0.0.1", "port": 0, "rest-port": 0, "grpc-port": 0, "data-dir": directory / "data"}

    async def serve():
        broker = node(load_broker(str(directory / "tq.yaml"), {}, flags))
        started.set_result(await broker.start())
        await asyncio.to_thread(is_done.wait)
        await broker.stop(asyncio.Event())

    with ThreadPoolExecutor(1) as pool, mock.patch.object(api_keys, "REFUSAL_DELAY_MS", 0):
        serving = pool.submit(asyncio.run, serve())
        try:
            found = started.result(DEADLINE_S)
            yield Site(found["tcp"], found["rest"], found["grpc"], directory)
        finally:
            is_done.set()
            serving.result()


def environment(**variables):
    return mock.patch.dict(os.environ, variables)


# ---------------------------------------------------------------- Python


def client(address, key=None):
    with Client(address, api_key=key) as found:
        yield found, vars(found)
        yield found.stats()


def async_client(site, key):
    async def use():
        async with found:
            return await found.stats()

    found = AsyncClient(site.tcp, api_key=key)
    yield found, vars(found)
    yield asyncio.run(use())


def app(address=None, key=None, **variables):
    with environment(**variables), closing(App(address, api_key=key)) as found:
        yield found, vars(found), found.dialing(), Selection.of(found)
        yield found.client.stats()


def wrong_types(use, key):
    for given in (key.encode(errors="surrogatepass"), [key], {"key": key}):
        yield from outcome_of(use(given))


def encryption(site, key):
    secret = key.encode(errors="surrogatepass")
    for keys in (
        {"k1": secret.ljust(32)[:32]},
        {"k1": secret},
        {"k1": key},
        {key: b"k1"},
        {secret: "k1"},
        key,
    ):
        yield from outcome_of(map(encrypting_app, [keys]))
    yield App(site.tcp, encryption=key)


def encrypting_app(keys):
    found = App(encryption=Encryption(keys))
    return found.encryption, vars(found)


def rustq_queue(address, key=None):
    with rustq.Queue("mail", address, api_key=key) as queue:
        yield queue, vars(queue), vars(queue._engine)
        yield queue.add("send", {})


def celery(url, **settings):
    endpoint._resolve.cache_clear()  # it may have the client that an earlier test closed
    with Celery(broker=url, backend=url, set_as_current=False) as found:
        found.conf.update(settings)
        yield from outcome_of(each.backend.as_uri() for each in [found])
        with found.connection_for_write() as connection:
            yield connection, connection.as_uri(), connection.transport.endpoint
            with closing(connection.transport.endpoint.client):
                yield connection.connect()


DJANGO = """
import json, sys, traceback
import django
from django.conf import settings
settings.configure()
django.setup()
from tq.integrations.django.backend import Backend
for options in json.load(sys.stdin):
    try:
        backend = Backend("default", {"OPTIONS": options})
        print(ascii((backend, backend.check())))
        print(ascii((vars(backend.app), backend.app.client.stats())))
    except Exception as error:
        print(ascii((traceback.format_exception(error), error)))
"""


# ---------------------------------------------------------------- commands and files


def admin(address, *arguments, stdin=b"", **variables):
    yield Admin(address).run(*arguments, stdin=stdin, **variables)


def admin_options(site, key):
    command = typer.main.get_command(make_app())
    with command.make_context("tq-admin", [f"--api-key={key}", "stats"]) as context:
        context.invoke(command.callback, **context.params)
        yield context.obj


def hash_key_input(site, key):
    for encoding in ("utf-8", "utf-16"):
        yield from admin(site.tcp, "hash-key", "--cost", "4", stdin=key.encode(encoding, "surrogatepass"))


def init(site, key):
    root = site.directory / "deployment"
    if not root.exists():
        assert Admin().run("init", str(root), "--nodes", "b1").exit_code == 0
    (root / "secrets" / "prometheus.key").write_bytes(key.encode(errors="surrogatepass"))
    yield Admin().run("init", str(root))


def worker_settings(file=None, env=None, flags=None):
    config = load_worker(file, env, flags or {})
    startup = startup_settings(config, "jobs:app")
    yield config, startup, worker_options(config.worker, startup)
    yield type(startup)(*json.loads(json.dumps(startup)))  # as its lease keeper receives it


def worker_file(template, site, key, encoding="utf-8"):
    yield from worker_settings(site.file(template.replace("KEY", key), encoding), {"SECRET": key})


def broker_file(entry, site, key):
    yield load_broker(site.file(f"auth:\n  api_keys:\n  - {entry}\n".replace("KEY", key)))


def command_line(main, *arguments):
    yield main(arguments)


# ---------------------------------------------------------------- the broker's listeners


def hello(site, key):
    """Sent without the client's own check, as by an older release or another language."""
    peer, broker = Connection(Role.PEER), Connection(Role.BROKER)
    peer.start_hello("client", key.encode(errors="replace").decode())
    data = peer.data_to_send()
    yield broker.receive(data)
    with socket.create_connection(parse_address(site.tcp), DEADLINE_S) as stream:
        stream.sendall(data)
        yield stream.recv(65_536)


def http(site, target, header=""):
    """Written by hand, because an HTTP client refuses most of these keys itself."""
    request = f"GET {target} HTTP/1.1\r\nHost: {site.rest}\r\nConnection: close\r\n{header}\r\n"
    with socket.create_connection(parse_address(site.rest), DEADLINE_S) as stream:
        stream.sendall(request.encode(errors="surrogateescape"))
        with stream.makefile("rb") as response:
            yield response.read()


def websocket(site, query="", protocol=None, header=None):
    offered = protocol and ["tq.events", f"tq.bearer.{protocol}"]
    url = f"ws://{site.rest}/api/v1/events{query}"
    quiet = logging.Logger("client", logging.CRITICAL)  # the test's own client logs its headers
    with connect(url, subprotocols=offered, additional_headers=header, proxy=None, logger=quiet) as stream:
        yield stream.response


def grpc_call(site, authorization):
    with grpc.insecure_channel(site.grpc) as channel:
        yield TaskQueueStub(channel).GetStats(
            pb.GetStatsRequest(), metadata=[("authorization", authorization)]
        )


def escaped(key):
    return quote(key, safe="", errors="surrogateescape")


def base64url(key):
    return urlsafe_b64encode(key.encode(errors="surrogateescape")).decode().rstrip("=")


WAYS = {
    "Client(api_key)": lambda site, key: client(site.tcp, key),
    "Client(api_key) of a wrong type": lambda site, key: wrong_types(partial(client, site.tcp), key),
    "Client(URL)": lambda site, key: client(site.url(key)),
    "Client(URL without a scheme)": lambda site, key: client(f"user:{key}@{site.tcp}"),
    "Client(URL without a host)": lambda site, key: client(f"tq://:{escaped(key)}"),
    "Client(URL with a query)": lambda site, key: client(f"tq://{site.tcp}/shop?api_key={escaped(key)}"),
    "AsyncClient(api_key)": async_client,
    "App(api_key)": lambda site, key: app(site.tcp, key),
    "App(api_key) of a wrong type": lambda site, key: wrong_types(partial(app, site.tcp), key),
    "App and TQ_API_KEY": lambda site, key: app(site.tcp, TQ_API_KEY=key),
    "App and TQ_BROKER_ADDR": lambda site, key: app(TQ_BROKER_ADDR=site.url(key)),
    "ConnectOptions of an embedded worker": lambda site, key: [ConnectOptions((), key, None)],
    "Encryption": encryption,
    "rustq's api_key": lambda site, key: rustq_queue(f"tq://{site.tcp}", key),
    "rustq's URL": lambda site, key: rustq_queue(site.url(key)),
    "a framework's URL": lambda site, key: map(parse_broker_url, [site.url(key)]),
    "a framework's URL with a user": lambda site, key: map(parse_broker_url, [f"tq://{key}@{site.tcp}"]),
    "Celery's URL": lambda site, key: celery(site.url(escaped(key))),
    "Celery's URL, unescaped": lambda site, key: celery(site.url(key)),
    "Celery's broker_password": lambda site, key: celery(f"tq://{site.tcp}", broker_password=key),
    "tq-admin --api-key": lambda site, key: admin(site.tcp, "stats", f"--api-key={key}"),
    "tq-admin --apikey": lambda site, key: admin(site.tcp, "stats", f"--apikey={key}"),
    "tq-admin --broker-addr": lambda site, key: admin(site.tcp, "stats", "--broker-addr", site.url(key)),
    "tq-admin and TQ_API_KEY": lambda site, key: admin(site.tcp, "stats", TQ_API_KEY=key),
    "tq-admin's options": admin_options,
    "tq-admin hash-key KEY": lambda site, key: admin(site.tcp, "hash-key", "--cost", "4", key),
    "tq-admin hash-key < FILE": hash_key_input,
    "tq-admin init": init,
    "tq-worker --api-key": lambda site, key: worker_settings(flags={"api-key": key}),
    "tq-worker --apikey": lambda site, key: command_line(worker_main.main, "jobs:app", "--apikey", key),
    "tq-worker --api_key=": lambda site, key: command_line(worker_main.main, f"--api_key={key}"),
    "tq-worker --broker-addr": lambda site, key: worker_settings(flags={"broker-addr": site.url(key)}),
    "tq-worker and TQ_API_KEY": lambda site, key: worker_settings(env={"TQ_API_KEY": key}),
    "tq-broker --api-key": lambda site, key: command_line(broker_main.main, "--api-key", key),
    **{
        f"a worker's file: {template!r}": partial(worker_file, template)
        for template in (
            "worker:\n  api_key: KEY\n",
            'worker:\n  api_key: "KEY"\n',
            "worker:\n  api_key: ${SECRET}\n",
            "worker:\n  api_key: [KEY]\n",
            "worker:\n  api_key: KEY\n   tls: true\n",
            "worker:\n  api_key:KEY\n",
            "worker:\n  api_token: KEY\n",
            "worker:\n  broker_addrs: tq://:KEY@b1\n",
            "TQ_API_KEY=KEY\n",
        )
    },
    "a worker's file with a joined value": lambda site, key: worker_file(
        "worker: {api_key:KEY}", site, escaped(key)
    ),
    "a worker's file in UTF-16": partial(worker_file, "worker:\n  api_key: KEY\n", encoding="utf-16"),
    **{
        f"a broker's file: {entry!r}": partial(broker_file, entry)
        for entry in ("KEY", "key_hash: KEY", "key_hash: 'KEY'", "key: KEY")
    },
    "a broker's file with the key as a name": lambda site, key: broker_file(
        "KEY: admin", site, key.replace("\n", "")
    ),
    "HELLO": hello,
    "a pending bcrypt check": lambda site, key: [api_keys.KeyCheck(key.encode(errors="replace"), (), print)],
    "REST's Authorization": lambda site, key: http(site, "/api/v1/stats", f"Authorization: Bearer {key}\r\n"),
    "REST's Authorization without Bearer": lambda site, key: http(
        site, "/health", f"Authorization: {key}\r\n"
    ),
    "REST's query": lambda site, key: http(
        site, f"/api/v1/tasks?api_key={escaped(key)}", f"Authorization: Bearer {VALID}\r\n"
    ),
    "WebSocket's subprotocol": lambda site, key: websocket(site, protocol=base64url(key)),
    "WebSocket's subprotocol, not encoded": lambda site, key: websocket(site, protocol=escaped(key)),
    "WebSocket's Authorization": lambda site, key: websocket(
        site, header={"Authorization": f"Bearer {escaped(key)}"}
    ),
    "WebSocket's query": lambda site, key: websocket(site, f"?token={escaped(key)}", base64url(VALID)),
    "gRPC's authorization": lambda site, key: grpc_call(site, f"Bearer {escaped(key)}"),
    "gRPC's authorization without Bearer": lambda site, key: grpc_call(site, escaped(key)),
}


def outcome_of(objects):
    """Yield the objects, and then the traceback and the reprs of what producing them raised."""
    try:
        yield from objects
    except AssertionError, AttributeError, NameError:
        raise  # a mistake in the row
    except (Exception, SystemExit) as error:  # noqa: BLE001  any error may quote the key
        yield traceback.format_exception(error)
        while error is not None:
            yield error
            error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def assert_secret(text):
    assert text.strip()
    for mark in (*MARKS, base64url(VALID), base64url(WRONG)):
        at = text.lower().find(mark.lower())
        assert at < 0, text[max(0, at - 200) : at + 100]


@pytest.mark.parametrize("way", WAYS)
def test_a_key_is_never_shown(way, site, capfd):
    for key in KEYS if way.startswith("tq-admin") else KEYS + SYNTAX_KEYS:  # each command is slow
        with logged("debug") as log:
            shown = [repr(each) for each in outcome_of(WAYS[way](site, key))]
        assert_secret("\n".join([*shown, log.text, *capfd.readouterr()]))


@pytest.mark.parametrize(
    "way",
    [
        "Client(api_key)",
        "AsyncClient(api_key)",
        "App and TQ_API_KEY",
        "rustq's api_key",
        "Celery's URL",
        "Celery's broker_password",
        "WebSocket's subprotocol",
        "WebSocket's Authorization",
        "gRPC's authorization",
    ],
)
def test_the_row_reaches_the_broker(way, site):
    def fails(key):
        return any(isinstance(each, Exception) for each in outcome_of(WAYS[way](site, key)))

    assert (fails(VALID), fails(WRONG)) == (False, True)


def test_a_key_in_the_settings_of_django_is_never_shown(site):
    options = [
        each
        for key in KEYS + SYNTAX_KEYS
        for each in ({"URL": site.url(key)}, {"URL": [key]}, {"API_KEY": key})
    ]
    done = subprocess.run(
        [sys.executable, "-c", DJANGO], input=json.dumps(options), capture_output=True, text=True, check=True
    )

    assert "Stats(" in done.stdout and "not known to this broker" in done.stdout
    assert_secret(done.stdout + done.stderr)


@pytest.mark.parametrize(("key", "exit_code"), [(VALID, 0), (WRONG, 77)])
def test_a_worker_never_logs_its_key(site, key, exit_code):
    command = [program("tq-worker"), "--burst", "--log-level", "debug", "--broker-addr", site.tcp]
    done = subprocess.run(
        command, env=os.environ | {"TQ_API_KEY": key}, capture_output=True, text=True, check=False
    )

    assert done.returncode == exit_code
    assert_secret(done.stdout + done.stderr)


# ---------------------------------------------------------------- keys that a file has damaged


def error_of_app(site, key):
    with pytest.raises(AuthenticationFailed) as raised:
        list(app(site.tcp, TQ_API_KEY=key))
    return raised.value.text


def error_of_admin(site, key):
    return Admin(site.tcp).run("stats", TQ_API_KEY=key).errors


def error_of_worker(site, key):
    with pytest.raises(ConfigProblems) as raised:
        load_worker(None, {"TQ_API_KEY": key})
    return str(raised.value)


@pytest.mark.parametrize("error_of", [error_of_app, error_of_admin, error_of_worker])
@pytest.mark.parametrize(
    ("key", "cause"),
    [
        (f"{VALID}\r", "carriage return"),
        (f"{VALID}\r\n", "carriage return"),
        (f"{VALID}\n", "line feed"),
        (f"\udcff\udcfe{VALID}\r", "not valid UTF-8"),
        (f"\udce9{VALID}", "not valid UTF-8"),
        (f"a\t{VALID}", "U+0009"),
    ],
    ids=["CR", "CRLF", "LF", "UTF-16", "Latin-1", "tab"],
)
def test_the_error_for_a_damaged_key_names_the_variable_and_the_cause(site, error_of, key, cause):
    error = error_of(site, key)

    assert "TQ_API_KEY" in error and cause in error


def test_a_byte_order_mark_before_a_key_is_skipped(site):
    key = f"\ufeff{VALID}"

    assert list(app(site.tcp, TQ_API_KEY=key)) and list(client(site.tcp, key))
    assert Admin(site.tcp).run("stats", TQ_API_KEY=key).exit_code == 0
    assert load_worker(None, {"TQ_API_KEY": key}).worker.api_key == VALID


@pytest.mark.parametrize("line_end", ["", "\n", " \r\n", "\r\n\r\n"])
def test_hash_key_reads_a_file_with_a_byte_order_mark(line_end):
    done = Admin().run("hash-key", "--cost", "4", stdin=f"\ufeff{VALID}{line_end}".encode())

    assert bcrypt.checkpw(VALID.encode(), done.out.strip().encode()), done.errors


def test_a_key_file_that_is_not_utf_8_is_refused(site):
    for encoding in ("utf-16", "utf-16-le"):
        assert "as UTF-8" in Admin().run("hash-key", stdin=VALID.encode(encoding)).errors
    root = site.directory / "utf-16"
    Admin().run("init", str(root), "--nodes", "b1")
    (root / "secrets" / "prometheus.key").write_text(VALID, "utf-16")
    assert "prometheus.key is not UTF-8" in Admin().run("init", str(root)).errors
