"""The `tq-worker` command. Imports are deferred to keep --version and --help fast."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from tq.version import VERSION

if TYPE_CHECKING:
    import asyncio

    from tq.app.app import App
    from tq.config import WorkerConfig
    from tq.worker.runtime import Worker

BUILTIN_APP = "tq.worker.builtin:make_app"
EXIT_USAGE = 2
EXIT_UNREACHABLE = 1
EXIT_WAIT_S = 5.0
"""How long leftover threads and the application's exit handlers may delay the exit."""

SWITCH_INTERVAL_S = 0.0005
"""The GIL switch interval. At the default of 5 ms, a CPU-bound handler delays every frame by that much."""

EXAMPLES = """\
examples:
  tq-worker                                      the built-in handlers echo, sleep, compute, fail
  tq-worker shop.tasks:app --concurrency 100     the tasks of `app` in the module shop.tasks
  tq-worker shop.tasks:app --broker-addr b1:6379,b2:6379 --queues mail,default
  tq-worker shop.tasks:app --burst               stop when the queues are empty
  tq-worker shop.tasks:app --check               check that the App loads and a broker accepts it

Settings can also come from environment variables: TQ_CONCURRENCY=100 is --concurrency 100, and TQ_APP is
MODULE:APP. Flags override the environment, which overrides the file.

On SIGTERM or SIGINT the worker stops taking tasks and waits for running ones until the shutdown timeout.
It then requeues the rest without using a retry. A second signal requeues them immediately.

exit codes:
  0   drained or finished, or --check passed
  1   --check failed
  2   invalid usage or configuration
  70  the App failed to import or start
  75  restart needed: too many stuck handlers, or the last results were not acknowledged
  77  the broker rejected this worker
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a worker until it is told to stop. Returns the exit code."""
    from tq.config import ConfigProblems, load_worker
    from tq.telemetry.logs import configure

    flags = vars(_parser().parse_args(arguments))
    app_path = flags.pop("app") or os.environ.get("TQ_APP", "")
    file, only_check, brokers = flags.pop("config"), flags.pop("check"), flags.pop("broker")
    if brokers:
        flags["broker_addr"] = ",".join([*([flags["broker_addr"]] if flags["broker_addr"] else []), *brokers])
    try:
        config = load_worker(
            file, os.environ, {name.replace("_", "-"): value for name, value in flags.items()}
        )
    except ConfigProblems as problems:
        sys.stderr.write(f"{problems}\n")
        return EXIT_USAGE
    configure(config.monitoring.log_level, config.monitoring.log_format)
    sys.path.insert(0, os.getcwd())
    return _load_and_run(app_path or config.worker.app, config, only_check)


def _parser() -> argparse.ArgumentParser:
    """Build the parser from the settings. Values are validated later, when the configuration is loaded."""
    from tq.config import WorkerConfig, flags_of

    parser = argparse.ArgumentParser(
        prog="tq-worker",
        description="Run the tasks of a tq App.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument(
        "app", nargs="?", metavar="MODULE:APP", help="The App to serve (default: the built-in handlers)."
    )
    parser.add_argument("--config", metavar="FILE", help="YAML configuration file (default: $TQ_CONFIG).")
    parser.add_argument(
        "--broker", action="append", metavar="HOST:PORT", help="Add a broker address. Repeatable."
    )
    for flag in flags_of(WorkerConfig).values():
        # argparse takes % for a placeholder.
        meaning = flag.setting.doc.replace("%", "%%")
        if flag.setting.switch:
            parser.add_argument(f"--{flag.name}", action="store_const", const="true", help=meaning)
        else:
            parser.add_argument(f"--{flag.name}", help=meaning, metavar="VALUE")
    parser.add_argument(
        "--check",
        action="store_true",
        help="Load the App and connect to a broker, then exit with 0 on success or 1 on failure.",
    )
    parser.add_argument("--version", action="version", version=f"tq-worker {VERSION}")
    return parser


def _load_and_run(app_path: str, config: WorkerConfig, only_check: bool) -> int:
    import asyncio

    import uvloop

    from tq.errors import TqError
    from tq.telemetry.logs import get_logger
    from tq.worker.loading import load_app
    from tq.worker.runtime import EXIT_FAILED

    log = get_logger("worker")
    app_path = app_path or BUILTIN_APP
    try:
        app = load_app(app_path)
    except TqError as error:
        log.critical("cannot_load", error.text, app=app_path)
        return EXIT_UNREACHABLE if only_check else EXIT_USAGE
    except Exception as error:  # noqa: BLE001  the user's module may raise anything
        log.critical("cannot_load", f"{app_path} cannot be imported: {error!r}", exc_info=error)
        return EXIT_UNREACHABLE if only_check else EXIT_FAILED
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        if only_check:
            return runner.run(_check(app, config))
        return runner.run(_serve(app, app_path, config))


async def _check(app: App, config: WorkerConfig) -> int:
    from tq.client.transport.aio_connection import ClientConnection
    from tq.errors import TqError
    from tq.messages import Ping
    from tq.telemetry.logs import get_logger
    from tq.worker.settings import connect_options

    try:
        connect = connect_options(config.worker, app)
    except TqError as error:
        get_logger("worker").error("check_failed", error.text)
        return EXIT_UNREACHABLE
    problems: list[str] = []
    for address in connect.addresses:
        try:
            connection = await ClientConnection.open(
                address, role="worker", token=connect.api_key, name="check", tls=connect.tls
            )
            await connection.request(Ping())
            connection.close()
            await connection.wait_closed()
        except TqError as error:
            problems.append(f"{address}: {error.text}")
        else:
            get_logger("worker").info("checked", f"the app loads and {address} answers")
            return 0
    get_logger("worker").error("check_failed", "; ".join(problems))
    return EXIT_UNREACHABLE


async def _serve(app: App, app_path: str, config: WorkerConfig) -> int:
    import asyncio
    import threading

    from tq.errors import TqError
    from tq.telemetry.logs import get_logger
    from tq.worker.runtime import Worker
    from tq.worker.settings import connect_options, worker_options

    try:
        worker = Worker(app, worker_options(config.worker, app_path), connect_options(config.worker, app))
    except TqError as error:
        get_logger("worker").critical("cannot_start", error.text, app=app_path)
        return EXIT_USAGE
    _install_signals(asyncio.get_running_loop(), worker)
    exit_code = await worker.run()
    # All results are settled, so a stuck thread must not keep the process alive.
    sys.stdout.flush()
    sys.stderr.flush()
    if worker.counts.abandoned:
        os._exit(exit_code)
    # Python would otherwise wait indefinitely for asyncio.to_thread threads.
    last = threading.Timer(EXIT_WAIT_S, os._exit, (exit_code,))
    last.daemon = True
    last.start()
    return exit_code


def _install_signals(loop: asyncio.AbstractEventLoop, worker: Worker) -> None:
    from tq.worker import signals

    is_second = False

    def on_signal() -> None:
        nonlocal is_second
        if is_second:
            worker.stop_now()
        else:
            worker.drain()
        is_second = True

    for number in signals.STOP_SIGNALS:
        loop.add_signal_handler(number, on_signal)
    signals.reset_signals_after_fork()


if __name__ == "__main__":
    sys.exit(main())
