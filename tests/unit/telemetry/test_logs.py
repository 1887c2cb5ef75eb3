"""Log format, redaction and tolerance of failing streams."""

import io
import json
import logging
import subprocess
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import redirect_stderr
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from tq.clock import ManualClock
from tq.telemetry import logs


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    yield
    logging.captureWarnings(False)
    logs.configure("warning", "text", sys.__stderr__)
    logging.captureWarnings(False)


def lines_of(stream: io.StringIO) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def json_logs(level: str = "info") -> io.StringIO:
    stream = io.StringIO()
    logs.configure(level, "json", stream, clock=ManualClock(1_700_000_000_123))
    return stream


def test_standard_fields_come_first() -> None:
    stream = json_logs()

    logs.get_logger("node").info("ready", "broker is ready", addresses={"tcp": "h:1"})

    assert list(lines_of(stream)[0].items()) == [
        ("timestamp", "2023-11-14T22:13:20.123Z"),
        ("level", "info"),
        ("message", "broker is ready"),
        ("event", "ready"),
        ("component", "node"),
        ("addresses", {"tcp": "h:1"}),
    ]


def test_lines_below_the_level_are_not_written() -> None:
    stream = json_logs("warning")
    log = logs.get_logger("x")

    for write in (log.debug, log.info, log.warning, log.error, log.critical):
        write("happened")

    assert [line["level"] for line in lines_of(stream)] == ["warning", "error", "critical"]
    assert not log.is_enabled("info")
    assert log.is_enabled("error")


def test_fields_below_the_level_are_not_formatted() -> None:
    class Expensive:
        def __repr__(self) -> str:
            raise AssertionError("looked at")

    json_logs("warning")
    logs.get_logger("x").info("happened", value=Expensive())


def test_everyday_values_are_logged_as_text_that_can_be_searched_for() -> None:
    stream = json_logs()
    values = [UUID(int=1), date(2030, 1, 2), Decimal("1.10"), Path("/a")]
    logs.get_logger("x").info("happened", values=values)
    assert lines_of(stream)[0]["values"] == [str(each) for each in values]


def test_without_configure_a_warning_goes_to_the_current_stderr(monkeypatch: pytest.MonkeyPatch) -> None:
    """pytest's `capsys` gives each test a new one, and closes it."""
    monkeypatch.setattr(logs, "_output", logs._LogOutput())
    for _ in range(2):
        with io.StringIO() as stream, redirect_stderr(stream):
            logs.get_logger("early").warning("happened")
            assert "happened" in stream.getvalue()


def test_a_logger_made_before_configure_follows_it() -> None:
    log = logs.get_logger("early")
    stream = json_logs()
    log.info("happened")
    assert lines_of(stream)[0]["component"] == "early"


@pytest.mark.parametrize("name", sorted(logs.WITHHELD))
def test_payloads_and_secrets_never_reach_the_output(name: str) -> None:
    stream = json_logs()

    logs.get_logger("x").bind(**{name: "hunter2"}).info(
        "happened", **{name.upper(): "hunter2"}, deep=[{"a": {name: "hunter2"}}]
    )

    assert "hunter2" not in stream.getvalue()
    assert lines_of(stream)[0]["deep"] == [{"a": {}}]


def test_bound_fields_go_with_every_line() -> None:
    stream = json_logs()
    log = logs.get_logger("x").bind(task_id=bytes(range(16)), attempt=2)

    log.info("started", attempt=3)

    line = lines_of(stream)[0]
    assert line["task_id"] == "00010203-0405-0607-0809-0a0b0c0d0e0f"
    assert line["attempt"] == 3


def test_an_exception_becomes_its_text_and_its_traceback() -> None:
    stream = json_logs()
    try:
        raise KeyError("nope")
    except KeyError as error:
        logs.get_logger("x").error("failed", error=error, exc_info=True)

    line = lines_of(stream)[0]
    assert line["error"] == "KeyError: 'nope'"
    assert line["exception"].startswith("Traceback")


class _Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError("no")


@pytest.mark.parametrize(
    "value",
    [
        object(),
        {1, 2},
        float("nan"),
        float("inf"),
        "\ud800",
        b"\xff",
        _Unprintable(),
        {1: {2: {3: {4: {5: 6}}}}},
    ],
)
@pytest.mark.parametrize("form", logs.FORMATS)
def test_any_value_can_be_logged(value: object, form: str) -> None:
    stream = io.StringIO()
    logs.configure("info", form, stream)

    logs.get_logger("x").info("happened", "it happened", value=value)

    (line,) = stream.getvalue().splitlines()
    assert form == "text" or json.loads(line, parse_constant=lambda word: pytest.fail(word))


def test_large_values_are_truncated_with_a_marker() -> None:
    stream = json_logs()

    logs.get_logger("x").info(
        "happened", text="a" * 100_000, items=list(range(1000)), map={str(n): n for n in range(200)}
    )

    line = lines_of(stream)[0]
    assert line["text"].endswith(f"... {100_000 - logs.TEXT_CHARS_MAX} more")
    assert line["items"][-1] == "... 900 more"
    assert line["map"]["..."] == "100 more"


def test_fields_cannot_override_standard_fields() -> None:
    stream = json_logs()
    logs.get_logger("x").info(
        "happened", "it happened", level="y", component="y", event="y", message="y", timestamp="y"
    )
    line = lines_of(stream)[0]
    assert "y" not in line.values()


def test_text_format_escapes_line_breaks() -> None:
    stream = io.StringIO()
    logs.configure("info", "text", stream, clock=ManualClock(1_700_000_000_123))

    logs.get_logger("node").info("ready", "ready\nforged", port=1, name="two words")

    assert stream.getvalue() == (
        '2023-11-14T22:13:20.123Z INFO     node: ready\\nforged [ready] port=1 name="two words"\n'
    )


@pytest.mark.parametrize("control", ["\x1b[2J", "\x9b2J", "\r", "\n", "\x08", "\x85", "\u2028", "\u202e"])
def test_no_text_can_forge_a_line_or_drive_a_terminal(control: str) -> None:
    stream, text = io.StringIO(), f"é{control}forged"
    logs.configure("info", "text", stream)

    logs.get_logger(text).error(text, text, **{text: text}, nested={text: [text]}, exc_info=ValueError(text))
    logs.get_logger("task").error("failed", exception=text)

    lines = stream.getvalue().removesuffix("\n").split("\n")
    assert all(line.isprintable() for line in lines)
    assert len([line for line in lines if not line.startswith("    ")]) == 2
    assert "é" in lines[0]


def test_unknown_level_or_format_is_rejected() -> None:
    with pytest.raises(ValueError, match="loud"):
        logs.configure("loud", "json")
    with pytest.raises(ValueError, match="xml"):
        logs.configure("info", "xml")


def test_lines_of_several_threads_do_not_mix() -> None:
    stream = json_logs()
    log = logs.get_logger("x")
    threads = [
        threading.Thread(target=lambda: [log.info("happened", text="t" * 200) for _ in range(50)])
        for _ in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(lines_of(stream)) == 200


def test_standard_logging_and_warnings_use_the_same_format() -> None:
    stream = json_logs()

    logging.getLogger("asyncio").error("Task %s was never retrieved", 7)
    logging.getLogger("asyncio").info("chatter")
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        logging.captureWarnings(True)
        warnings.warn("old", DeprecationWarning, stacklevel=1)

    first, second = lines_of(stream)
    assert (first["component"], first["level"], first["message"]) == (
        "asyncio",
        "error",
        "Task 7 was never retrieved",
    )
    assert (second["component"], second["level"]) == ("py.warnings", "warning")


class _Breaking(io.StringIO):
    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.errors_left = [error]

    def write(self, text: str) -> int:
        if self.errors_left:
            raise self.errors_left.pop()
        return super().write(text)


def test_logging_resumes_after_a_full_disk() -> None:
    stream = _Breaking(OSError(28, "No space left on device"))
    logs.configure("info", "json", stream)
    log = logs.get_logger("x")

    log.info("lost")
    log.info("kept")

    assert [line["event"] for line in lines_of(stream)] == ["kept"]


def test_closed_stream_is_not_written_again() -> None:
    stream = _Breaking(BrokenPipeError())
    logs.configure("info", "json", stream)
    log = logs.get_logger("x")

    log.info("lost")
    log.info("lost too")

    assert stream.getvalue() == ""


_WRITER = """
import sys
from tq.telemetry import logs
logs.configure("info", "json")
log = logs.get_logger("x")
for _ in range(20_000):
    log.info("happened", text="t" * 100)
sys.stderr.write("alive")
"""


def test_a_reader_that_goes_away_does_not_kill_the_process(tmp_path: Path) -> None:
    with open(tmp_path / "errors", "wb") as errors:
        process = subprocess.Popen([sys.executable, "-c", _WRITER], stdout=subprocess.PIPE, stderr=errors)
    assert process.stdout is not None
    process.stdout.readline()
    process.stdout.close()

    assert process.wait(timeout=90) == 0
    assert (tmp_path / "errors").read_text() == "alive"


def test_logging_does_not_import_rich() -> None:
    """That would add 100 ms to the start of every process."""
    code = "import sys, tq.telemetry.logs as x; x.configure('info', 'text'); sys.exit('rich' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], timeout=90, check=False).returncode == 0
