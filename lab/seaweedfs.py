"""A private S3 server for tests: SeaweedFS, which `make seaweedfs` installs."""

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from lab.ports import LOOPBACK, ReservedPort
from lab.processes import ProcessFailed
from lab.servers import Server

PROGRAM = Path(__file__).parents[1] / "build" / "seaweedfs" / "bin" / "weed"
BUCKET = "values"
ACCESS_KEY, SECRET_KEY = "test", "test"
REQUEST_SECONDS_MAX = 30.0
_OTHER_PORTS = (
    *("master.port", "master.port.grpc", "volume.port", "volume.port.grpc"),
    *("filer.port", "filer.port.grpc", "s3.port.grpc"),
)


class S3Server(Server):
    """SeaweedFS's master, volume server, filer and S3 gateway in one process, with one bucket.

    Each start takes about 20 s, nearly all of it idle, so tests should share a server.
    Give every client `client_env`. Without it, obstore asks the cloud's metadata service for credentials.
    """

    name = "seaweedfs"

    def __init__(self) -> None:
        if not PROGRAM.exists():
            raise ProcessFailed("SeaweedFS is not installed; `make seaweedfs` installs it")
        with ExitStack() as stack:
            self._ports = {name: stack.enter_context(ReservedPort()).number for name in _OTHER_PORTS}
            super().__init__()
            self._resources = stack.pop_all()

    @property
    def url(self) -> str:
        return f"s3://{BUCKET}"

    @property
    def client_env(self) -> dict[str, str]:
        """The environment variables that direct `url` to this server."""
        endpoint = f"http://{LOOPBACK}:{self.port}"
        return {
            # All three, so that none is inherited.
            **dict.fromkeys(("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"), endpoint),
            "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_REGION": "us-east-1",
            "NO_PROXY": LOOPBACK,
        }

    def stop(self) -> None:
        self.kill()  # a clean shutdown takes seconds, for data that is about to be deleted
        super().stop()
        for part in ("master", "volume", "filer", "s3"):  # no option moves these sockets
            port = self._ports[f"{part}.port.grpc"]
            Path(f"/tmp/seaweedfs-{part}-grpc-{port}.sock").unlink(missing_ok=True)
        self._resources.close()

    def _command(self) -> Sequence[str]:
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identities = self.directory / "identities.json"
        identities.write_text(
            json.dumps({"identities": [{"name": "test", "credentials": credentials, "actions": ["Admin"]}]})
        )
        return (
            *(str(PROGRAM), "-logtostderr", "server", f"-dir={self.directory}"),
            *(f"-ip={LOOPBACK}", f"-ip.bind={LOOPBACK}", "-master.telemetry=false"),
            *(f"-{name}={number}" for name, number in self._ports.items()),
            *("-s3", f"-s3.port={self.port}", f"-s3.config={identities}", "-s3.port.iceberg=0"),
            *(f"-{name}.localSocket={self.directory}/{name}.sock" for name in ("filer", "s3")),
            "-volume.minFreeSpace=1MiB",  # by default it refuses writes when 1 % of the disk is left
        )

    def _env(self) -> Mapping[str, str]:
        return {
            "HOME": str(self.directory),  # where it looks for configuration
            "WEED_MASTER_VOLUME_GROWTH_COPY_1": "1",  # one volume, so that none is added during a test
        }

    def _is_ready(self) -> bool:
        # The first write creates the bucket and its volume. A master that has a volume refuses further
        # writes until it has led for 15 s, so only the second one shows that it is ready.
        write = ("PUT", self._ports["filer.port"], f"/buckets/{BUCKET}/ready", b"ready")
        return _status("GET", self.port, "/status") == 200 and _status(*write) == _status(*write) == 201


def _status(method: str, port: int, path: str, body: bytes | None = None) -> int | None:
    """Return the status of an HTTP request, or None if there is no reply."""
    try:
        with closing(HTTPConnection(LOOPBACK, port, timeout=REQUEST_SECONDS_MAX)) as connection:
            connection.request(method, path, body)
            return connection.getresponse().status
    except OSError, HTTPException:
        return None
