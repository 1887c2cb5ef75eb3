"""Clients and brokers of the last release and of the tree understand each other."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest

from lab.processes import broker_address
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.release import LAST_RELEASE, Release, extract_release
from tq import Cause, Client, State
from tq.messages import Reply
from tq.model.bounds import Since, marker_of
from tq.model.limits import PROTOCOL_FLOOR, PROTOCOL_VERSION
from tq.protocol.operations import OPERATIONS
from tq.protocol.schemas import PUSHES
from tq.testing.memory_broker import MemoryBroker

DESCRIBE = """
from tq import messages
from tq.model import task
names = vars(task) | vars(messages)
fields = {name: kind._fields for name, kind in names.items() if hasattr(kind, "_fields")}
print(json.dumps(fields | {kind.__name__: dict(kind.__members__) for kind in (task.State, task.Cause)}))
"""
READ_TASK = """
with tq.Client(sys.argv[1]) as client:
    task = client.get_task(sys.argv[2])
    client.submit_task("mail")
    print(json.dumps([task.status, task.priority, client.stats().pending_count, client.health().status]))
"""
SUBMIT_NEW_OPTION = """
from tq.model import ids
from tq.model import task
with tq.Client(sys.argv[1]) as client:
    client.submit_tasks([task.TaskSpec(ids.new_id(), "option")])
    try:
        client.submit_tasks([task.TaskSpec(ids.new_id(), "option", colour="red")])
    except tq.Unsupported as error:
        print(json.dumps([error.text, client.list_tasks(task_type="option").total]))
"""


def run(release: Release, script: str, *arguments: str) -> Any:
    command = [*release.python, "-c", "import json, sys, tq" + script, *arguments]
    return json.loads(subprocess.check_output(command, timeout=60))


def message_classes(hint: Any) -> Iterator[Any]:
    """Yield every NamedTuple in an annotation, including nested ones."""
    is_message = isinstance(hint, type) and hasattr(hint, "_fields")
    if is_message:
        yield hint
    for inner in get_type_hints(hint).values() if is_message else get_args(hint):
        yield from message_classes(inner)


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    return extract_release(tmp_path_factory.mktemp("release"), LAST_RELEASE)


@pytest.fixture(scope="module")
def released(release: Release) -> dict[str, Any]:
    """The fields of each released message class, and the members of State and Cause."""
    return run(release, DESCRIBE)


@pytest.fixture(scope="module")
def old_broker(release: Release, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with start_broker(tmp_path_factory.mktemp("broker"), command=release.command("tq.broker")) as broker:
        yield broker_address(broker)


def test_new_task_option_is_rejected_by_name_instead_of_dropped(old_broker: str, tmp_path: Path) -> None:
    """Adds a field to TaskSpec in a copy of the package, as a later release would."""
    shutil.copytree(ROOT / "tq", tmp_path / "tq", ignore=shutil.ignore_patterns("broker", "__pycache__"))
    module = tmp_path / "tq" / "model" / "task.py"
    anchor = "    @property\n    def retry_policy"
    field = f'    colour: Annotated[str, Since({PROTOCOL_VERSION})] = ""\n'
    module.write_text(
        module.read_text().replace(anchor, field + anchor) + "from tq.model.bounds import Since\n"
    )

    text, stored = run(Release(tmp_path), SUBMIT_NEW_OPTION, old_broker)

    assert "Submit.tasks[0].colour requires protocol version" in text
    assert stored == 1


def test_released_client_reads_an_updated_task(release: Release) -> None:
    with MemoryBroker() as broker, Client(broker.address) as client:
        task_id = client.submit_task("mail", delay="1d")
        client.set_priority(task_id, 7)
        client.run_now(task_id)

        assert run(release, READ_TASK, broker.address, task_id) == ["pending", 7, 2, "healthy"]


def test_released_clients_know_every_state_and_cause(released: dict[str, Any]) -> None:
    """They fail on any other number. Report new detail in `state_reason` or a new field."""
    assert State.__members__ == released["State"]
    assert Cause.__members__ == released["Cause"]


def test_fields_are_only_appended_and_have_defaults(released: dict[str, Any]) -> None:
    for kind in {each for root in (*OPERATIONS, *get_args(Reply), *PUSHES) for each in message_classes(root)}:
        old = tuple(released.get(kind.__name__, kind._fields))

        assert kind._fields[: len(old)] == old, kind
        assert set(kind._fields[len(old) :]) <= set(kind._field_defaults), kind


def test_every_new_request_and_request_field_declares_its_version(released: dict[str, Any]) -> None:
    for request, operation in OPERATIONS.items():
        assert (operation.since <= PROTOCOL_FLOOR) == (request.__name__ in released), request
        assert operation.since <= PROTOCOL_VERSION, request
        for kind in message_classes(request):
            for name, hint in get_type_hints(kind, include_extras=True).items():
                if name not in released.get(kind.__name__, kind._fields):
                    since = marker_of(hint, Since)
                    assert since and PROTOCOL_FLOOR < since.version <= PROTOCOL_VERSION, (
                        f"{kind.__name__}.{name}"
                    )
