"""Large values through SeaweedFS's S3 server and Azurite, with a real broker and workers."""

import json
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import product
from types import SimpleNamespace

import httpx
import pytest
from obstore.store import from_url

import tq
from lab.azurite import AzureServer
from lab.processes import broker_address, start_worker
from lab.seaweedfs import S3Server
from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.offload.tasks import KINDS, MARKER, content, make_app

MIB = 1024**2
MODES = ("plain", "encrypted")


@pytest.fixture(scope="module", params=[S3Server, AzureServer], ids=["s3", "azure"])
def site(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("offload")
    with ExitStack() as stack:
        broker = stack.enter_context(start_broker(directory, "--grpc-port", "null"))
        store = stack.enter_context(request.param())
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name, value in store.client_env.items():
            patch.setenv(name, value)
        address, apps, tasks = broker_address(broker), {}, {}
        for mode in MODES:
            arguments = (f"{__package__}.served:app", "--concurrency", "9")
            env = {"STORE_URL": store.url, "MODE": mode}
            stack.enter_context(
                start_worker(directory, address, *arguments, name=mode, python_path=ROOT, env=env)
            )
            apps[mode], tasks[mode] = make_app(address, store.url, mode)
            stack.enter_context(closing(apps[mode]))
        rest = broker.wait_for_event("ready")["addresses"]["rest"]
        yield SimpleNamespace(store=store, address=address, rest=rest, apps=apps, tasks=tasks)


def large(site, mib):
    """Azurite is slow, so it gets a third of each large size. That is still uploaded in several parts."""
    return mib * MIB // (1 if isinstance(site.store, S3Server) else 3)


def checksum(label, size):
    return zlib.crc32(content(label, size))


def ledger(directory):
    path = directory / "ledger"
    return sorted(path.read_text().splitlines()) if path.exists() else []


def start_held(site, directory, cases):
    """Start a task for each (mode, kind, in_step), and return the handles by label once all are running."""
    handles = {}
    for mode, kind, in_step in cases:
        label = f"{mode} {kind} {'step' if in_step else 'result'}"
        handles[label] = site.tasks[mode][kind].held.send(str(directory), label, 2 * MIB, in_step=in_step)
    wait_until(lambda: len(ledger(directory)) == len(handles), what=lambda: str(ledger(directory)))
    return handles


def release(directory, handles):
    """Return once each task has made its value."""
    (directory / "go").touch()
    wait_until(lambda: handles.keys() <= set(ledger(directory)), what=lambda: str(ledger(directory)))


def uploaded(task, argument):
    """Write the argument to the store now, and return a task to submit later."""
    return task.prepare([], argument).task


def submit_and_wait_for_start(app, tasks):
    handles = [app.handle(task_id) for task_id in app.client.submit_tasks(tasks)]
    wait_until(lambda: all(handle.info().started_at for handle in handles), every=0.05)
    return handles


def check_each_ran_once(directory, handles):
    for label, handle in handles.items():
        assert zlib.crc32(handle.result(DEADLINE_S)) == checksum(label, 2 * MIB), label
    assert ledger(directory) == sorted([*handles, *(f"{label} waits" for label in handles)])


def test_a_large_result_of_each_executor_feeds_a_task_with_a_large_argument(site):
    """Each reader takes seconds of CPU, so the other pairs read smaller arguments, in the last test."""
    is_s3 = isinstance(site.store, S3Server)
    mode, readers = ("plain", ["thread", "async"]) if is_s3 else ("encrypted", ["process"])
    tasks, own = site.tasks[mode], content("own", large(site, 40))
    producers = tq.group(tasks[kind].produce.s(kind, large(site, 30)) for kind in KINDS)
    consumers = tq.group(tasks[kind].consume.s(own) for kind in readers)

    results = (producers | consumers).send().result(DEADLINE_S)

    assert results == [[*(checksum(kind, large(site, 30)) for kind in KINDS), zlib.crc32(own)]] * len(readers)


@pytest.mark.parametrize("kind", KINDS)
def test_a_large_step_replays(site, tmp_path, kind):
    mode = "encrypted" if isinstance(site.store, S3Server) else "plain"  # the opposite of the test above
    handle = site.tasks[mode][kind].replay.send(str(tmp_path), kind, large(site, 20))

    assert handle.result(DEADLINE_S) == checksum(kind, large(site, 20))
    assert ledger(tmp_path) == [kind]


@pytest.mark.parametrize("mode", MODES)
def test_objects_are_readable_only_without_encryption_and_are_shown_by_their_size(site, mode):
    store, value = from_url(f"{site.store.url}/{mode}"), content("shown", MIB)
    before = {each["path"] for each in store.list().collect()}
    handle = site.tasks[mode]["thread"].echo.send(value)
    assert [handle.result(DEADLINE_S), *handle.stream()] == [value, value]

    paths = {each["path"] for each in store.list().collect()} - before
    objects = [bytes(store.get(path).bytes()) for path in paths]
    assert {MARKER in each for each in objects} == {mode == "plain"}
    sizes = sorted(map(len, objects))
    result, call = ({"offloaded": True, "bytes": size} for size in (sizes[0], sizes[-1]))
    url = f"http://{site.rest}/api/v1/tasks/{handle.id}?with_payload=true"
    task = httpx.get(url, timeout=DEADLINE_S, trust_env=False).json()
    assert task["payload_decoded"] == {"format": "offloaded", "value": call}
    assert task["result_decoded"] == {"format": "offloaded", "value": result}
    admin = Admin(site.address)
    status = admin.run("status", handle.id).out
    assert json.dumps(call) in status and json.dumps(result) in status
    assert json.loads(admin.run("stream", handle.id).out) == result


def test_equal_values_can_be_sent_at_once(site):
    send, value = site.tasks["plain"]["thread"].consume.send, content("equal", 6 * MIB)
    with ThreadPoolExecutor(4) as pool:
        handles = list(pool.map(send, [[]] * 4, [value] * 4))

    assert [each.result(DEADLINE_S) for each in handles] == [[zlib.crc32(value)]] * 4


def test_a_worker_with_a_wrong_prefix_or_bucket_parks_the_task(site, tq_app):
    def declare(url):
        return (app := tq.App(offload=tq.Offload(url))), app.task(name="length")(lambda value: len(value))

    right, length = declare(f"{site.store.url}/right")
    handle = length.send(bytes(MIB))
    for url in (f"{site.store.url}/wrong", f"{site.store.url}-wrong/right"):
        tq_app.serve(declare(url)[0])
        tq_app.drain()
        assert handle.info().state_reason.startswith(f"parked: the object store {url} may be the wrong one")

    tq_app.serve(right)
    tq_app.advance("1m")
    assert tq_app.finish(handle) == MIB


def test_async_tasks_run_while_transfers_hang(site, tmp_path):
    tasks = site.tasks["plain"]["async"]
    call = uploaded(tasks.consume, content("download", MIB))
    uploads = start_held(site, tmp_path, product(["plain"], ["async"], (False, True)))

    site.store.pause()
    try:
        release(tmp_path, uploads)
        (download,) = submit_and_wait_for_start(site.apps["plain"], [call])
        assert tasks.produce.send("small", 100).result(DEADLINE_S) == content("small", 100)
        assert not any(handle.info().succeeded for handle in (download, *uploads.values()))
    finally:
        site.store.resume()

    assert download.result(DEADLINE_S) == [checksum("download", MIB)]
    check_each_ran_once(tmp_path, uploads)


def test_an_outage_of_the_store_loses_nothing_and_repeats_no_handler(site, tmp_path):
    """SeaweedFS needs more than 15 s to accept writes again."""
    argument, plain = content("download", MIB), site.apps["plain"]
    calls = {mode: [uploaded(site.tasks[mode][kind].consume, argument) for kind in KINDS] for mode in MODES}
    uploads = start_held(site, tmp_path, product(MODES, KINDS, (False, True)))

    site.store.kill()
    try:
        release(tmp_path, uploads)
        downloads = [
            each for mode in MODES for each in submit_and_wait_for_start(site.apps[mode], calls[mode])
        ]
        before = plain.client.list_tasks().total
        with pytest.raises(tq.OffloadFailed):
            site.tasks["plain"]["thread"].consume.send([], argument)
        assert plain.client.list_tasks().total == before
    finally:
        site.store.start()

    assert [each.result(DEADLINE_S) for each in downloads] == [[zlib.crc32(argument)]] * len(downloads)
    check_each_ran_once(tmp_path, uploads)
    assert {len(each.info().attempts) for each in (*downloads, *uploads.values())} == {1}
