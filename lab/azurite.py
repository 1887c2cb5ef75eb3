"""A private Azure Blob Storage emulator for tests: Azurite, which `make azurite` installs."""

import hmac
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from contextlib import closing
from email.utils import formatdate
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from lab.ports import LOOPBACK
from lab.processes import ProcessFailed
from lab.servers import STOP_SECONDS_MAX, Server

PROGRAM = Path(__file__).parent / "azure_emulator" / "node_modules" / ".bin" / "azurite-blob"
ACCOUNT, CONTAINER = "test", "values"
ACCOUNT_KEY = b64encode(b"test").decode()
API_VERSION = "2021-08-06"
REQUEST_SECONDS_MAX = 30.0


class AzureServer(Server):
    """Azurite's blob service, with one container.

    Give every client `client_env`. Without it, obstore asks the cloud's metadata service for credentials.
    """

    name = "azurite"

    def __init__(self) -> None:
        if not PROGRAM.exists():
            raise ProcessFailed("Azurite is not installed; `make azurite` installs it")
        super().__init__()

    @property
    def url(self) -> str:
        return f"az://{CONTAINER}"

    @property
    def client_env(self) -> dict[str, str]:
        """The environment variables that direct `url` to this server."""
        return {
            "AZURE_STORAGE_ENDPOINT": f"http://{LOOPBACK}:{self.port}/{ACCOUNT}",
            "AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT,
            "AZURE_STORAGE_ACCOUNT_KEY": ACCOUNT_KEY,
            "AZURE_ALLOW_HTTP": "true",
            "NO_PROXY": LOOPBACK,
        }

    def kill(self) -> None:
        """Stop it cleanly, because it saves its list of blobs only every few seconds."""
        self._process.stop(STOP_SECONDS_MAX)

    def _command(self) -> Sequence[str]:
        return (
            *(str(PROGRAM), "--blobHost", LOOPBACK, "--blobPort", str(self.port)),
            *("--location", str(self.directory), "--silent", "--disableTelemetry", "--skipApiVersionCheck"),
        )

    def _env(self) -> Mapping[str, str]:
        return {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{ACCOUNT_KEY}"}

    def _is_ready(self) -> bool:
        """Create the container, which obstore cannot do. The request is signed with the account's key."""
        path = f"/{ACCOUNT}/{CONTAINER}"
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": API_VERSION}
        signed = [f"{name}:{value}" for name, value in headers.items()]
        text = "\n".join(["PUT", *[""] * 11, *signed, f"/{ACCOUNT}{path}", "restype:container"])
        signature = b64encode(hmac.digest(b64decode(ACCOUNT_KEY), text.encode(), "sha256")).decode()
        headers["Authorization"] = f"SharedKey {ACCOUNT}:{signature}"
        try:
            with closing(HTTPConnection(LOOPBACK, self.port, timeout=REQUEST_SECONDS_MAX)) as connection:
                connection.request("PUT", f"{path}?restype=container", headers=headers)
                return connection.getresponse().status in (201, 409)
        except OSError, HTTPException:
            return False
