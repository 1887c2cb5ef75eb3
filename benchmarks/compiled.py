"""Time unary gRPC calls with h2load, to separate the broker's latency from the Python client's."""

import shutil
import subprocess
import tempfile
from pathlib import Path
from struct import pack

from google.protobuf.message import Message

NAME = "h2load"
STACKDUCK = "stackduck.StackDuckService"


def one_by_one(address: str, method: str, request: Message, total: int) -> list[float]:
    """Return the seconds taken by each of `total` sequential calls, after a 10 % warm-up."""
    warm_up = total // 10
    return call(address, method, request, total + warm_up, in_flight=1)[warm_up:]


def call(address: str, method: str, request: Message, total: int, *, in_flight: int) -> list[float]:
    """Return the seconds taken by each of `total` calls on one connection.

    `method` is `package.Service/Method`. h2load ignores the gRPC status, so the caller must verify the effect
    at the broker.
    """
    if shutil.which(NAME) is None:
        raise SystemExit(f"{NAME} is missing: `make {NAME}` installs it")
    with tempfile.TemporaryDirectory() as directory:
        body, log = Path(directory, "body"), Path(directory, "log")
        message = request.SerializeToString()
        body.write_bytes(pack(">BI", 0, len(message)) + message)
        subprocess.run(
            (
                *(NAME, "--clients=1", f"--max-concurrent-streams={in_flight}", f"--requests={total}"),
                *("--header=content-type: application/grpc", "--header=te: trailers"),
                *(f"--data={body}", f"--log-file={log}", f"http://{address}/{method}"),
            ),
            stdout=subprocess.DEVNULL,
            check=True,
        )
        calls = [line.split("\t") for line in log.read_text().splitlines()]  # start, status, duration in µs
    assert len(calls) == total and all(each[1] == "200" for each in calls)
    return [int(each[2]) / 1e6 for each in calls]
