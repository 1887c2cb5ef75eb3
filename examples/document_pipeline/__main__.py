"""Run the service on this machine, or use it.

python -m examples.document_pipeline serve
python -m examples.document_pipeline start report.txt
python -m examples.document_pipeline approve TASK_ID
"""

import argparse
import getpass
import os
import random
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from uuid import UUID, uuid4

import httpx

from examples.document_pipeline.fake_vendor import FakeVendor


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="document_pipeline")
    parser.add_argument("--port", type=int, default=8000, help="of the web service (8000)")
    parser.add_argument("--tenant", default="demo", help="who owns the document (demo)")
    actions = parser.add_subparsers(dest="action", required=True)
    serving = actions.add_parser("serve", help="run the vendor, the web service, a broker and a worker")
    serving.add_argument("--vendor-port", type=int, default=8100)
    starting = actions.add_parser("start", help="upload a text file and print its id")
    starting.add_argument("file", type=Path, help="form feeds separate its pages, as pdftotext writes them")
    for action in ("show", "approve", "reject", "extend", "cancel"):
        actions.add_parser(action, help=f"{action} a document").add_argument("id", type=UUID)
    given = parser.parse_args(arguments)
    try:
        if given.action == "serve":
            serve(given.port, given.vendor_port)
        else:
            request(given)
    except httpx.TransportError as error:
        sys.exit(f"no reply on port {given.port}: {error}; run `python -m examples.document_pipeline serve`")
    except (OSError, UnicodeError) as error:
        sys.exit(f"cannot {given.action}: {error}")


def serve(port: int, vendor_port: int) -> None:
    """Run until interrupted, or until one of the programs exits."""
    programs = Path(sys.executable).parent
    commands = (
        (programs / "uvicorn", "examples.document_pipeline.web:api", f"--port={port}"),
        (programs / "tq-worker", "examples.document_pipeline.tasks:app", "--dev"),
    )
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        url = stack.enter_context(FakeVendor(random.Random()).serve(vendor_port))
        print(f"the vendor's ledger is at {url}/ledger", flush=True)
        for command in commands:
            child = stack.enter_context(subprocess.Popen(command, env={**os.environ, "VENDOR_URL": url}))
            stack.callback(child.terminate)
        os.wait()
        sys.exit("the web service or the worker has exited")


def request(given: argparse.Namespace) -> None:
    document_id = uuid4() if given.action == "start" else given.id
    url = f"http://127.0.0.1:{given.port}/tenants/{given.tenant}/documents/{document_id}"
    with httpx.Client(timeout=30) as http:
        if given.action == "start":
            response = http.put(url, json={"pages": given.file.read_text().removesuffix("\f").split("\f")})
        elif given.action == "show":
            response = http.get(url)
        elif given.action in ("extend", "cancel"):
            response = http.post(f"{url}/{given.action}")
        else:
            review = {"is_approved": given.action == "approve", "reviewer": getpass.getuser()}
            response = http.post(f"{url}/review", json=review)
    if response.is_error:
        sys.exit(f"HTTP {response.status_code}: {response.text}")
    if given.action == "start":
        print(document_id)
    elif given.action in ("show", "cancel"):
        print(response.text)


if __name__ == "__main__":
    main()
