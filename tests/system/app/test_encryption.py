"""Searches a real broker's data directory, a backup and its APIs for an application's values."""

import json
from contextlib import closing
from pathlib import Path

import grpc
import httpx
import pytest
from rocksdict import AccessType, Options, Rdict

from lab.processes import broker_address, start_worker
from tests.support.admin import Admin
from tests.support.brokers import start_broker
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.app.clinic import KEY, SECRETS, make_app
from tq import Debounce, TaskFailed, group
from tq.proto import taskqueue_pb2 as pb
from tq.proto import taskqueue_pb2_grpc as services

SHOWN = {"encrypted": True, "key_id": "k1"}


def secrets(places):
    return [SECRETS[place] for place in places.split()]


def use_every_feature(app):
    """Check the results, and return the handles of a plain, a durable and a failed task."""
    echo, raw_result = app.echo, SECRETS["raw_result"]
    plain, durable = echo.send(SECRETS["argument"], **{SECRETS["keyword"]: 1}), app.durable.send()
    durable.signal("go", SECRETS["signal"])
    app.schedules.set("set", echo.s(SECRETS["schedule"]), every="1000h")
    wait_until(lambda: len(app.schedules.list()) == 2)
    members = group(app.look_up.s("group"), app.raw.s(b""))
    expected = {
        plain: [SECRETS["argument"], 1],
        durable: secrets("step exception attribute child raw_result signal"),
        app.look_up.send("result"): SECRETS["result"],
        app.in_loop.send(SECRETS["async"]): SECRETS["async"],
        app.in_process.send(SECRETS["process"]): SECRETS["process"],
        app.raw.send(SECRETS["raw"].encode()): (SECRETS["raw"] + raw_result).encode(),
        (members | echo.s(1)).send(): [[SECRETS["group"], raw_result.encode()], 1],
        app.handle(app.client.submit_task("look_up", b'["json_result"]')): SECRETS["json_result"],
        app.schedules.trigger("set"): secrets("schedule"),
        app.schedules.trigger("declared"): secrets("declared"),
        echo.options(unique="{args}").send(SECRETS["unique"]): secrets("unique"),
        echo.options(debounce=Debounce("1ms", key="{args}")).send(SECRETS["debounce"]): secrets("debounce"),
        app.submit_many([echo.prepare(SECRETS["prepared"])])[0]: secrets("prepared"),
    }
    assert [handle.result(DEADLINE_S) for handle in expected] == list(expected.values())
    assert list(durable.stream()) == secrets("emitted")
    failed = app.fails.send(SECRETS["breaker"])
    for handle, place in ((failed, "error"), (app.hangs.send(), "timeout")):
        with pytest.raises(TaskFailed, match=SECRETS[place]):
            handle.result(DEADLINE_S)
    return plain, durable, failed


def contents(directory):
    """Return every file, and every row of every database, since compression could hide text in a file."""
    found = [path.read_bytes() for path in directory.rglob("*") if path.is_file()]
    for marker in directory.rglob("CURRENT"):
        path, options = str(marker.parent), Options(raw_mode=True)
        names = Rdict.list_cf(path, options)
        with closing(Rdict(path, options, dict.fromkeys(names, options), AccessType.read_only())) as database:
            for name in names:
                found += [part for row in database.get_column_family(name).items() for part in row]
    return b"".join(found)


def check_displays(app, addresses, plain, durable, failed):
    admin = Admin(addresses["tcp"])
    assert admin.run("status", plain.id).out.count("encrypted with the key 'k1'") == 2
    assert "ValueError: [encrypted]" in admin.run("status", failed.id).out
    with httpx.Client(
        base_url=f"http://{addresses['rest']}/api/v1", timeout=DEADLINE_S, trust_env=False
    ) as rest:
        task = rest.get(f"/tasks/{plain.id}?with_payload=true").json()
        assert task["payload_decoded"] == task["result_decoded"] == {"format": "encrypted", "value": SHOWN}
        steps = rest.get(f"/tasks/{durable.id}/steps").json()["steps"]
        assert [step["value_decoded"]["value"] for step in steps if step["name"] == "read"] == [SHOWN]
        copy = rest.post("/tasks", json={"task_type": "echo", "payload": task["payload"]}).json()
        assert app.handle(copy["task_id"]).result(DEADLINE_S) == plain.result()
    with grpc.insecure_channel(addresses["grpc"]) as channel:
        request = pb.GetTaskStatusRequest(task_id=plain.id, with_payload=True)
        task = services.TaskQueueStub(channel).GetTaskStatus(request, timeout=DEADLINE_S)
        assert json.loads(task.payload_json) == json.loads(task.result_json) == SHOWN


@pytest.mark.parametrize("is_encrypted", [True, False], ids=["encrypted", "control"])
def test_only_without_encryption_do_the_data_directory_and_a_backup_hold_the_values(tmp_path, is_encrypted):
    env = {"CLINIC_IS_ENCRYPTED": "1" * is_encrypted}
    with start_broker(tmp_path) as broker:
        address = broker_address(broker)
        with (
            start_worker(tmp_path, address, "clinic:app", python_path=Path(__file__).parent, env=env),
            closing(make_app(address, is_encrypted=is_encrypted)) as app,
        ):
            handles = use_every_feature(app)
            if is_encrypted:
                check_displays(app, broker.wait_for_event("ready")["addresses"], *handles)
        assert Admin(address).run("backup", str(tmp_path / "backup")).exit_code == 0

    found = {name: contents(tmp_path / name) for name in ("data", "backup")}
    for name, stored in found.items():
        readable = {place for place, secret in SECRETS.items() if secret.encode() in stored}
        assert readable == (set() if is_encrypted else set(SECRETS)), name
    logs = b"".join(path.read_bytes() for path in tmp_path.glob("*.log"))
    assert KEY not in b"".join([logs, *found.values()])
