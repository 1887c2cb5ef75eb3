"""How long a day's log takes to restore from a distant store: `python -m benchmarks.restore`.

The store is SeaweedFS on the same cores, behind a proxy that adds 40 ms to each request. Exits with 1 if a
target is missed.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

from benchmarks.backup import backup_env, scratch
from benchmarks.drain import PAYLOAD
from benchmarks.harness import lab
from lab.ports import LOOPBACK
from lab.processes import program
from lab.seaweedfs import S3Server
from lab.slow_proxy import SlowProxies
from tq import Client, Task
from tq.broker.backup.archive import Archive
from tq.broker.backup.layout import Segment, pack_records, unpack_records

DAY_SEGMENTS = 8_640
"""One for each default interval of ten seconds."""
SEGMENT_TASKS = 10
REQUEST_S = 0.040
SECONDS_MAX = 60.0
MEMORY_BYTES_MAX = 400 * 1024**2
UPLOADS_IN_FLIGHT = 8


def record(directory: Path, segments: int) -> str:
    """Back up a broker that gets one log entry for each segment, and return the URL."""
    url = (directory / "recorded").as_uri()
    with lab(backup_env(directory, directory=url, log_interval_seconds=1)) as running:
        running.broker.wait_for_event("backed_up")
        with Client(running.address) as client:
            for _ in range(segments):
                client.submit_tasks([Task("noop", PAYLOAD) for _ in range(SEGMENT_TASKS)])
        running.broker.stop()
    return url


def upload_in_segments(source_url: str, url: str, segments: int) -> int:
    """Copy a backup with its log cut into this many segments, and return its last index."""
    (source,), target = Archive(source_url).generations(), Archive(url)
    listing = source.listing()
    first, time_ms = listing.segments[0].first_index, listing.segments[-1].time_ms
    records = [record for each in listing.segments for record in unpack_records(source.read(each.name))]
    objects = {name: source.read(name) for name in listing.sizes if not name.startswith("log/")}
    for start, end in pairwise(len(records) * number // segments for number in range(segments + 1)):
        objects[Segment(first + start, first + end - 1, time_ms).name] = pack_records(records[start:end])
    with ThreadPoolExecutor(UPLOADS_IN_FLIGHT) as pool:
        list(pool.map(target.write, map(source.path, objects), objects.values()))
    return first + len(records) - 1


def restore(url: str, directory: Path, endpoint: str) -> tuple[float, int, int]:
    """Return the seconds that it took, the peak memory of its largest process, and the restored index."""
    env = os.environ | {name: endpoint for name in os.environ if name.startswith("AWS_ENDPOINT")}
    command = [program("tq-admin"), "restore", url, f"--data-dir={directory}", "--format=json"]
    # On Linux a child's peak includes that of the process that started it, so a small one goes between.
    report_peak = (
        "import resource, subprocess, sys; subprocess.check_call(sys.argv[1:]);"
        " print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
    )
    started_s = time.perf_counter()
    output = subprocess.check_output([sys.executable, "-c", report_peak, *command], env=env, text=True)
    elapsed_s = time.perf_counter() - started_s
    report, _, peak_kib = output.strip().rpartition("\n")
    return elapsed_s, int(peak_kib) * 1024, json.loads(report)["index"]


def main() -> int:
    parser = argparse.ArgumentParser(prog="benchmarks.restore", description=__doc__)
    parser.add_argument("--segments", type=int, default=DAY_SEGMENTS, help=f"in the log ({DAY_SEGMENTS:,})")
    segments = parser.parse_args().segments
    with S3Server() as store, SlowProxies(delay_s=REQUEST_S / 2) as proxies, scratch() as directory:
        os.environ.update(store.client_env)
        url = f"{store.url}/restore"
        last_index = upload_in_segments(record(directory, segments), url, segments)
        endpoint = f"http://{LOOPBACK}:{proxies.to(store.port)}"
        elapsed_s, peak_bytes, index = restore(url, directory / "restored", endpoint)
    assert index == last_index, f"the restore ends at {index}, and the log at {last_index}"
    print(f"restore of {segments:,} segments with {segments * SEGMENT_TASKS:,} tasks: {elapsed_s:.1f} s")
    print(f"one request at a time would wait for: {segments * REQUEST_S:.0f} s")
    print(f"peak memory: {peak_bytes / 1024**2:.0f} MiB")
    return int(elapsed_s > SECONDS_MAX or peak_bytes > MEMORY_BYTES_MAX)


if __name__ == "__main__":
    sys.exit(main())
