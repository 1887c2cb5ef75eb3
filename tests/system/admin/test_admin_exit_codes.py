"""Exit codes and messages for usage errors, rejections and unreachable brokers."""

import signal
import socket
import subprocess
import sys
import threading

import pytest

from tests.integration.client.fake_broker import FakeBroker
from tests.support.admin import UNREACHABLE_ADDRESS, Admin
from tests.support.waiting import DEADLINE_S
from tq import messages
from tq.admin import session
from tq.admin.main import COMMANDS, main
from tq.admin.output.printer import FORMATS
from tq.errors import (
    AuthenticationFailed,
    BrokerUnavailable,
    NotLeader,
    OutcomeUnknown,
    PermissionDenied,
    QueueFull,
    TqError,
)
from tq.model.ids import new_id, to_text
from tq.model.task import PENDING
from tq.version import VERSION

TOO_LATE_MS = 60_000
"""A retry-after longer than any timeout here, so the client gives up immediately."""


@pytest.mark.parametrize(
    "arguments",
    [
        ("status", "not-a-uuid"),
        ("submit",),
        ("submit", "--type", ""),
        ("submit", "--type", "t", "--priority", "999"),
        ("submit", "--type", "t", "--schedule-at", "tomorrow"),
        ("submit", "--type", "t", "--payload-file", "absent"),
        ("submit", "--type", "t", "--depends-on", "x"),
        ("submit", "--type", "t", "--watch"),
        ("list", "--status", "lost"),
        ("list", "--limit", "0"),
        ("purge", "--status", "completed"),
        ("dance",),
        ("stats", "--format", "xml"),
        ("stats", "--watch", "0"),
        ("stats", "--tls-ca", "absent.pem"),
        ("stats", "--broker-addr", "a:b:c"),
        ("hash-key", "two words"),
    ],
)
def test_a_mistake_on_the_command_line_exits_2(arguments: tuple[str, ...]) -> None:
    done = Admin().run(*arguments)
    assert (done.exit_code, done.out) == (2, "")
    assert done.errors
    assert "Traceback" not in done.errors


def test_no_broker_exits_3_and_lists_the_addresses() -> None:
    done = Admin().run("stats")
    assert (done.exit_code, done.out) == (3, "")
    assert UNREACHABLE_ADDRESS in done.errors


def test_unresponsive_brokers_are_skipped() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as frozen,
        socket.create_server(("127.0.0.1", 0)) as cut_off,
        FakeBroker(script=lambda request: messages.Workers(())) as broker,
    ):
        silent = [f"127.0.0.1:{each.getsockname()[1]}" for each in (frozen, cut_off)]
        done = Admin(",".join([*silent, broker.address])).run("workers")
    assert done.exit_code == 0, done.errors


def test_a_submit_without_a_reply_exits_4_and_explains_the_retry() -> None:
    task_id = to_text(new_id())
    with FakeBroker(script=lambda request: None) as broker:
        done = Admin(broker.address).run("submit", "--type", "t", "--task-id", task_id, "--timeout", "2")
    assert (done.exit_code, done.out) == (4, "")
    assert f"--task-id {task_id}" in done.errors


def test_ctrl_c_in_the_middle_of_a_change_exits_4() -> None:
    asked = threading.Event()

    def never(request: messages.Request) -> None:
        asked.set()

    with (
        FakeBroker(script=never) as broker,
        Admin(broker.address).start("submit", "--type", "t", stdout=subprocess.PIPE) as process,
    ):
        assert asked.wait(DEADLINE_S)
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 4
    assert b"--task-id" in errors


def test_ctrl_c_during_a_query_exits_130() -> None:
    asked = threading.Event()

    def never(request: messages.Request) -> None:
        asked.set()

    with (
        FakeBroker(script=never) as broker,
        Admin(broker.address).start("stats", stdout=subprocess.PIPE) as process,
    ):
        assert asked.wait(DEADLINE_S)
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 130, errors


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (QueueFull("full", retry_after_ms=TOO_LATE_MS), 1),
        (PermissionDenied("no"), 1),
        (BrokerUnavailable("stopping", retry_after_ms=TOO_LATE_MS), 3),
        (OutcomeUnknown("?", retry_after_ms=TOO_LATE_MS), 4),
    ],
)
def test_the_exit_code_reflects_the_outcome(error: TqError, code: int) -> None:
    with FakeBroker(script=lambda request: error) as broker:
        done = Admin(broker.address).run("pause", "q", "--timeout", "20")
    assert done.exit_code == code, done.errors
    assert done.out == ""


def test_a_key_the_broker_does_not_know_exits_1() -> None:
    with FakeBroker() as broker:
        broker.refuse_hello = AuthenticationFailed("who is that?")
        done = Admin(broker.address).run("stats", TQ_API_KEY="hunter2")
    assert done.exit_code == 1
    assert "who is that?" in done.errors
    assert "hunter2" not in done.errors


@pytest.mark.parametrize("format", FORMATS)
def test_unwritable_output_exits_4_and_says_that_the_request_succeeded(format: str) -> None:
    def accept(request: messages.Request) -> messages.Reply:
        return messages.Submitted(1, bytes([PENDING]))

    task_id = to_text(new_id())
    command = ("submit", "--type", "t", "--task-id", task_id, "--format", format)
    with (
        FakeBroker(script=accept) as broker,
        open("/dev/full", "wb") as full,
        Admin(broker.address).start(*command, stdout=full) as process,
    ):
        _, errors = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 4, errors
    assert errors.decode().splitlines() == [
        "tq-admin: the request succeeded, but the output could not be written: No space left on device",
        f"tq-admin: the task id is {task_id}",
    ]


def test_purge_runs_in_batches_and_reports_progress_on_failure() -> None:
    steps: list[messages.Reply | TqError] = [messages.Purged(1000, True), messages.Purged(7, False)]

    def answer(request: messages.Request) -> messages.Reply | TqError:
        if isinstance(request, messages.CountTasks):
            return messages.TaskCounts(1007, (), messages.AsOf(1, 1007))
        return messages.TaskPage((), 0, 1, 0, 0) if isinstance(request, messages.ListTasks) else steps.pop(0)

    command = ("purge", "--status", "completed", "--older-than", "7d", "--yes")
    with FakeBroker(script=answer) as broker:
        assert Admin(broker.address).document(*command)["purged"] == 1007
        steps[:] = [messages.Purged(1000, True), PermissionDenied("no more")]
        failed = Admin(broker.address).run(*command)
    assert failed.exit_code == 1
    assert "1,000 tasks were purged before the failure" in failed.errors


def test_health_exits_1_for_a_degraded_broker() -> None:
    health = messages.Health("degraded", True, "n", 0, 0, "strict", ("the disk is slow",))
    with FakeBroker(script=lambda request: health) as broker:
        done = Admin(broker.address).run("health")
    assert done.exit_code == 1
    assert "the disk is slow" in done.out


LEADERLESS = messages.Health(
    "degraded", False, "", 0, 0, "strict", ("no node is known to lead", "n2 is gone")
)


def test_waiting_for_a_leader_prints_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    was_printed = threading.Event()

    say = session.print_message

    def record_message(text: str) -> None:
        say(text)
        was_printed.set()

    monkeypatch.setattr("tq.admin.session.NO_LEADER_HINT_SECONDS", 0.0)
    monkeypatch.setattr("tq.admin.session.print_message", record_message)

    def answer(request: messages.Request) -> messages.Reply | TqError:
        if isinstance(request, messages.GetHealth):
            return LEADERLESS
        return NotLeader("no leader", retry_after_ms=10 if not was_printed.is_set() else TOO_LATE_MS)

    with FakeBroker(script=answer) as broker:
        done = Admin(broker.address).run("stats", "--timeout", "30")
    assert done.exit_code == 3
    assert "still waiting; no node is known to lead; n2 is gone" in done.errors


def test_status_of_a_cluster_without_a_leader_says_why() -> None:
    cluster = messages.Cluster((messages.Member("n1", "h:1", "follower", 1, 1, 1, is_self=True),), "")
    with FakeBroker(
        script=lambda request: LEADERLESS if isinstance(request, messages.GetHealth) else cluster
    ) as broker:
        assert "n2 is gone" in Admin(broker.address).run("cluster-status").out
        assert Admin(broker.address).document("cluster-status")["problems"] == list(LEADERLESS.problems)


def test_membership_commands_send_their_requests_and_show_the_result() -> None:
    asked: list[messages.Request] = []
    joining = messages.Member("n2", "h:2", "observer", 1, 1, 1, is_joining=True)
    cluster = messages.Cluster((messages.Member("n1", "h:1", "leader", 1, 1, 1, is_self=True), joining), "n1")

    def answer(request: messages.Request) -> messages.Reply:
        asked.append(request)
        return cluster

    with FakeBroker(script=answer) as broker:
        done = Admin(broker.address).run("add-node", "n2", "h:2")
        for command in (
            ("add-node", "n3", "h:3", "--observer"),
            ("remove-node", "n2"),
            ("transfer-leadership",),
            ("transfer-leadership", "n2"),
        ):
            assert Admin(broker.address).run(*command).exit_code == 0
    assert "observer, joining" in done.out
    assert asked == [
        messages.AddNode("n2", "h:2"),
        messages.AddNode("n3", "h:3", votes=False),
        messages.RemoveNode("n2"),
        messages.TransferLeadership(),
        messages.TransferLeadership("n2"),
    ]


def test_version_and_help_need_no_broker_and_name_every_command() -> None:
    assert Admin().run("--version").out == f"tq-admin {VERSION}\n"
    shown = Admin().run("--help")
    assert shown.exit_code == 0
    for command in (
        "submit",
        "status",
        "list",
        "cancel",
        "retry",
        "purge",
        "workers",
        "stats",
        "queue-depth",
        "cluster-status",
        "transfer-leadership",
        "add-node",
        "remove-node",
        "backup",
        "restore",
        "verify",
        "hash-key",
        "health",
        "pause",
        "resume",
    ):
        assert f"  {command} " in shown.out


@pytest.mark.parametrize("command", [command.name for command in COMMANDS])
def test_every_command_has_help_with_examples(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--help"]) == 0
    assert f"tq-admin {command}" in capsys.readouterr().out.partition("Examples:")[2]


def test_help_imports_neither_rich_nor_the_client() -> None:
    slow = {"rich", "tq.client", "yaml", "bcrypt", "ssl"}
    code = f"import sys, tq.admin.main as m; m.main(['--help']); sys.exit(bool({slow} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
