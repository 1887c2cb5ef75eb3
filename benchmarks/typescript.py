"""The TypeScript SDK against BullMQ on Redis with `appendfsync always`. `make node typescript` installs both.

Each measurement has a new server and one Node process, and the sides alternate. A task has a 200-byte string
and does nothing. Both keep finished tasks. A drain begins with a cold worker of 100 slots, and ends when the
server has every result. Concurrent sends keep 256 in flight. CPU time is that of Node and the server.

With `--release`, the other side is the last release's SDK on this tree's broker.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import ROOT, SCRATCH, lab, median
from benchmarks.pages import rounded
from benchmarks.release import LAST_RELEASE, RELEASES
from benchmarks.unbatched import cpu_ns_of
from lab.processes import stop_on_signals
from lab.servers import RedisServer, binary

PROGRAM = Path(__file__).with_suffix(".mjs")
MEASURES = {
    "drain": ("Drain", 30_000),
    "single": ("Sends, one at a time", 1_500),
    "concurrent": ("Sends, 256 at a time", 20_000),
}
SDK = ROOT / "packaging" / "typescript"
DRAIN_RATIO_MIN, RELEASE_DRAIN_RATIO_MIN = 1.5, 0.95
SECONDS_MAX = 300


class Figures(NamedTuple):
    rate: float
    cpu_us: float


@contextmanager
def server_of(system: str) -> Iterator[tuple[str, int]]:
    """Yield the address and process id."""
    if system != "bullmq":
        with lab() as opened:
            yield opened.address, opened.broker.pid
    else:
        with RedisServer("always") as redis:
            yield redis.url, redis.pid


def build_release() -> Path:
    """Return the last release's SDK, built with this tree's compiler."""
    sdk = SCRATCH / LAST_RELEASE / SDK.relative_to(ROOT)
    if not (sdk / "dist").exists():
        sdk.mkdir(parents=True, exist_ok=True)
        archive = subprocess.check_output(["git", "archive", RELEASES[LAST_RELEASE], "."], cwd=SDK)
        subprocess.run(["tar", "-x"], input=archive, cwd=sdk, check=True)
        (sdk / "node_modules").symlink_to(SDK / "node_modules")
        subprocess.run([binary("npm"), "run", "--silent", "build"], cwd=sdk, check=True)
    return sdk


def measure(system: str, name: str, count: int) -> Figures:
    """system: `bullmq`, or the directory of an SDK."""
    with server_of(system) as (address, pid):
        command = [binary("node"), str(PROGRAM), system, address, name, str(count)]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as program:
            try:
                assert program.stdout is not None
                program.stdout.readline()
                before_ns = cpu_ns_of(pid)
                output, log = program.communicate("go\n", SECONDS_MAX)
            finally:
                program.kill()
        if program.returncode:
            raise RuntimeError(f"{system} failed:\n{log}")
        result = json.loads(output)
        cpu_us = result["cpu_us"] + (cpu_ns_of(pid) - before_ns) / 1000
    return Figures(count / result["seconds"], cpu_us / count)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--quick", dest="rounds", action="store_const", const=1, help="one round")
    parser.add_argument("--release", action="store_true", help="compare with the last release's SDK")
    parser.add_argument("--only", choices=MEASURES, help="take only this measurement")
    options, ratios = parser.parse_args(), {}
    other, rival = (str(build_release()), LAST_RELEASE) if options.release else ("bullmq", "BullMQ")
    systems = str(SDK), other
    print(
        f"| Per second | tq | {rival} | Ratio (range) | CPU per task, µs: tq | {rival} |\n|---"
        + "|--:" * 5
        + "|"
    )
    for name in [options.only] if options.only else MEASURES:
        title, count = MEASURES[name]
        runs: dict[str, list[Figures]] = {system: [] for system in systems}
        for number in range(options.rounds):
            for system in systems[::-1] if number % 2 else systems:
                runs[system].append(measure(system, name, count))
        by_round = [ours.rate / theirs.rate for ours, theirs in zip(*runs.values(), strict=True)]
        ratios[name] = median(by_round)
        cells = (
            *(rounded(median([each.rate for each in own])) for own in runs.values()),
            f"{ratios[name]:.2f} ({min(by_round):.2f} to {max(by_round):.2f})",
            *(rounded(median([each.cpu_us for each in own])) for own in runs.values()),
        )
        print(f"| {title} | {' | '.join(cells)} |", flush=True)
    if "drain" not in ratios:
        return 0
    return ratios["drain"] < (RELEASE_DRAIN_RATIO_MIN if options.release else DRAIN_RATIO_MIN)


if __name__ == "__main__":
    with stop_on_signals():
        sys.exit(main())
