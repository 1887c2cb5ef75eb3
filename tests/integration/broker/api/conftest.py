"""One broker per module, with clients for REST and tq-admin."""

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event

import httpx
import pytest

from lab.processes import start_worker
from tests.support.admin import Admin
from tests.support.logged import logged
from tests.support.nodes import config, node
from tests.support.paths import ROOT
from tests.support.workflow_jobs import APP


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    directory, started, is_done = tmp_path_factory.mktemp("workflows"), Future(), Event()

    async def serve():
        broker = node(config(directory))
        started.set_result(await broker.start())
        await asyncio.to_thread(is_done.wait)
        await broker.stop(asyncio.Event())

    with ThreadPoolExecutor(1) as pool:
        serving = pool.submit(asyncio.run, serve())
        try:
            found = started.result(60)
            with start_worker(directory, found["tcp"], APP, python_path=ROOT):
                yield found
        finally:
            is_done.set()
            serving.result()


@pytest.fixture(scope="module")
def http(addresses):
    with httpx.Client(base_url=f"http://{addresses['rest']}/api/v1", trust_env=False, timeout=90) as client:
        yield client


@pytest.fixture
def admin(addresses):
    with logged("warning"):  # or the broker, which shares this process, logs into the command's stderr
        yield Admin(addresses["tcp"])
