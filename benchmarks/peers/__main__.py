"""Compare tq with other task queues. A full run also updates docs/project/benchmarks.md."""

import argparse
import platform
import re
import subprocess
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path

from benchmarks.harness import ROOT
from benchmarks.pages import hardware, replace_generated
from benchmarks.peers import report
from benchmarks.peers.drain import DRAIN_S
from benchmarks.peers.figures import describe_rounds
from benchmarks.peers.options import parse_arguments
from benchmarks.peers.systems import SYSTEMS, TQ, System
from benchmarks.peers.trial import run_rounds
from benchmarks.peers.workloads import WORKLOADS
from lab.servers import binary

PAGE = ROOT / "docs/project/benchmarks.md"
CHART = "../images/comparison.svg"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=__doc__)
    parser.add_argument("--workload", choices=WORKLOADS, help="measure only this workload")
    parser.add_argument(
        "--redis-fsync",
        choices=("always", "everysec", "no"),
        default="always",
        help="Redis's appendfsync; only `always` is as durable as tq (default: %(default)s)",
    )
    parser.add_argument(
        "--drain-seconds",
        type=float,
        default=DRAIN_S,
        help="how long a drain is measured (default: %(default)s)",
    )
    arguments = parse_arguments(parser, list(SYSTEMS))
    systems = [SYSTEMS[name] for name in arguments.names]
    workloads = [arguments.workload] if arguments.workload else list(WORKLOADS)
    conditions = _conditions(systems, arguments.rounds, arguments.redis_fsync, arguments.drain_seconds)
    results = run_rounds(
        report.plan(systems, workloads),
        arguments.rounds,
        redis_fsync=arguments.redis_fsync,
        drain_s=arguments.drain_seconds,
    )
    sections = [
        conditions,
        report.backlog_table(systems, workloads, results),
        report.single_tasks_table(systems, results),
    ]
    if TQ in systems:
        sections += [
            report.LATENCY_NOTE,
            "### Where tq is slower",
            report.losses(systems, workloads, results),
        ]
    sections += ["### Settings and guarantees", report.settings_table(systems)]
    print(text := "\n\n".join(sections))
    is_full = len(systems) == len(SYSTEMS) and not arguments.workload and arguments.rounds > 1
    if is_full and arguments.redis_fsync == "always":
        (PAGE.parent / CHART).write_text(report.draw_chart(systems, results))
        image = f"![Tasks per second by system and workload; the table below has the figures]({CHART})"
        PAGE.write_text(replace_generated(PAGE.read_text(), report.BEGIN, f"{image}\n\n{text}"))


def _conditions(systems: Sequence[System], rounds: int, redis_fsync: str, drain_s: float) -> str:
    software = [f"Python {platform.python_version()}"]
    software += [f"{system.package} {version(system.package)}" for system in systems]
    servers = {system.server for system in systems}
    if "redis" in servers:
        banner = subprocess.check_output((binary("redis-server"), "--version"), text=True)
        software.append(f"Redis {_find(r'v=([0-9.]+)', banner)} with `appendfsync {redis_fsync}`")
    if "rabbitmq" in servers:
        installation = str(Path(binary("rabbitmq-server")).resolve())
        software.append(f"RabbitMQ {_find(r'rabbitmq_server-([0-9.]+)', installation)}")
    return (
        f"Each figure is {describe_rounds(rounds)}.\n"
        f"Drains last up to {drain_s:g} s. {hardware()}.\n{', '.join(software)}."
    )


def _find(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    return match[1] if match else "unknown"


if __name__ == "__main__":
    main()
