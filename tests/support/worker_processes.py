"""Starts a worker process as a subreaper, and reads its HTTP endpoints."""

from urllib.error import HTTPError
from urllib.request import urlopen

AS_SUBREAPER = (
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(36, 1, 0, 0, 0); os.execv(sys.argv[1], sys.argv[1:])"
)
"""Like a container's first process, a subreaper inherits orphans. Becoming one needs no privilege."""


def fetch(url):
    with urlopen(url, timeout=30) as response:  # noqa: S310
        return response.read().decode()


def readiness(worker):
    try:
        return fetch(f"http://127.0.0.1:{worker.wait_for_event('metrics')['port']}/readyz").strip()
    except HTTPError as error:
        with error:
            return error.code
