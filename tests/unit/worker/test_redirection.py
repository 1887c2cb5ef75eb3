"""Printed text becomes records of a logger, and still appears once."""

import io
import logging
import queue
import sys
from logging.handlers import BufferingHandler, QueueHandler, QueueListener

import pytest

from tq.worker.framework import redirect_output


@pytest.fixture
def redirect(monkeypatch):
    """Call it in the test, since pytest sets the streams after the fixtures."""

    def redirect(level=logging.WARNING):
        console, logger, records = (
            io.StringIO(),
            logging.Logger("redirected", logging.INFO),
            BufferingHandler(99),
        )
        monkeypatch.setattr(sys, "stdout", console)
        monkeypatch.setattr(sys, "stderr", console)
        logger.addHandler(records)
        redirect_output(logger, level)
        return console, logger, records.buffer

    return redirect


def test_each_write_to_either_stream_is_a_record_and_is_still_printed(redirect):
    console, _, records = redirect(logging.ERROR)

    sys.stdout.writelines(["100%s", "\n"])
    assert sys.stderr.write("two\nlines\n") == 10

    assert [(each.levelname, each.getMessage()) for each in records] == [
        ("ERROR", "100%s"),
        ("ERROR", "two\nlines"),
    ]
    assert console.getvalue() == "100%s\ntwo\nlines\n"


def test_text_below_the_loggers_level_is_only_printed(redirect):
    console, _, records = redirect(logging.DEBUG)

    sys.stdout.write("quiet\n")

    assert (records, console.getvalue()) == ([], "quiet\n")


def test_a_console_handler_prints_the_record_instead(redirect):
    console, logger, records = redirect()
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    logger.addHandler(handler)

    sys.stdout.writelines(["printed", "\n"])
    logger.info("logged")

    assert console.getvalue() == "WARNING printed\nINFO logged\n"
    assert len(records) == 2


def test_what_a_filter_or_a_handler_in_another_thread_prints_is_not_redirected(redirect):
    console, logger, records = redirect()
    waiting = queue.Queue()
    listener = QueueListener(waiting, logging.StreamHandler(sys.stderr))
    logger.addHandler(QueueHandler(waiting))
    logger.addFilter(lambda _: sys.stdout.write("filtered\n"))

    logger.info("logged")
    listener.start()
    listener.stop()

    assert [each.getMessage() for each in records].count("logged") == 1
    assert console.getvalue().count("logged") == 1


def test_a_second_redirection_replaces_the_first(redirect):
    _, logger, records = redirect()

    redirect_output(logger, logging.ERROR)
    sys.stdout.write("once\n")

    assert [each.levelname for each in records] == ["ERROR"]


def test_bytes_are_refused_as_by_any_text_stream(redirect):
    _, logger, _ = redirect()
    logger.addHandler(logging.StreamHandler(sys.stderr))

    with pytest.raises(TypeError):
        sys.stdout.write(b"")
