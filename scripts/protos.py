"""Generate the Python modules from `tq/proto/*.proto`.

    python scripts/protos.py           write the files
    python scripts/protos.py --check   exit 1 if they are out of date

The output depends on the version of grpcio-tools, which constraints.txt pins.
"""

import argparse
import re
import sys
import tempfile
from pathlib import Path

import grpc_tools
from grpc_tools import protoc

ROOT = Path(__file__).resolve().parent.parent
SOURCES = (
    "tq/proto/schedules.proto",
    "tq/proto/stackduck.proto",
    "tq/proto/stackduck_dead_letters.proto",
    "tq/proto/taskqueue.proto",
    "tq/proto/workflows.proto",
)
SUFFIXES = ("_pb2.py", "_pb2.pyi", "_pb2_grpc.py")
VERSION_CHECKS = re.compile(
    r"^from google.protobuf import runtime_version[^\n]*\n"
    r"|^_runtime_version.ValidateProtobufRuntimeVersion\(.*?^\)\n"
    r"|^if _version_not_supported:.*?^    \)\n",
    re.MULTILINE | re.DOTALL,
)
"""The compiler makes its own version the minimum, which would force an upgrade on every application.

The generated code also runs on the lower bounds in pyproject.toml; `make test-ranges` checks that.
"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--check", action="store_true", help="change nothing, exit 1 if something would change"
    )
    check = parser.parse_args().check
    stale = []
    for name, text in generate().items():
        path = ROOT / name
        if path.exists() and path.read_text() == text:
            continue
        stale.append(name)
        if not check:
            path.write_text(text)
    if check and stale:
        sys.stdout.write(f"out of date: {', '.join(stale)}; run scripts/protos.py\n")
        return 1
    return 0


def generate() -> dict[str, str]:
    """Return each generated file's path and contents."""
    included = Path(grpc_tools.__file__).parent / "_proto"
    with tempfile.TemporaryDirectory() as directory:
        outputs = [f"--{kind}_out={directory}" for kind in ("python", "pyi", "grpc_python")]
        code = protoc.main(["protoc", f"--proto_path={ROOT}", f"--proto_path={included}", *outputs, *SOURCES])
        if code:
            raise SystemExit(f"protoc exited with {code}")
        names = [source.removesuffix(".proto") + suffix for source in SOURCES for suffix in SUFFIXES]
        return {name: VERSION_CHECKS.sub("", Path(directory, name).read_text()) for name in names}


if __name__ == "__main__":
    raise SystemExit(main())
