"""Generate the blocking clients from the async ones by text substitution.

    python scripts/unasync.py           write the files
    python scripts/unasync.py --check   exit 1 if a file is out of date

An unused rule is an error. The connection and wait modules differ too much to generate; their `aio_` and
`sync_` versions are written by hand with the same interface.
"""

from __future__ import annotations

import argparse
import difflib
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

SOURCES = {
    "tq/client/sync.py": "tq/client/aio.py",
    "tq/client/transport/sync_pool.py": "tq/client/transport/aio_pool.py",
    "tq/client/sync_answers.py": "tq/client/aio_answers.py",
    "tq/client/sync_kv.py": "tq/client/aio_kv.py",
    "tq/client/sync_published.py": "tq/client/aio_published.py",
    "tq/client/sync_topics.py": "tq/client/aio_topics.py",
    "tq/client/sync_streams.py": "tq/client/aio_streams.py",
    "tq/client/sync_schedules.py": "tq/client/aio_schedules.py",
    "tq/client/transport/sync_listener.py": "tq/client/transport/aio_listener.py",
    "tq/client/transport/sync_stream.py": "tq/client/transport/aio_stream.py",
    "tq/client/transport/sync_transport.py": "tq/client/transport/aio_transport.py",
    "tq/client/transport/sync_writer.py": "tq/client/transport/aio_writer.py",
    "tq/integrations/rustq/sync.py": "tq/integrations/rustq/aio.py",
}
"""The source of each generated file."""

RULES = [
    (r"\basync def\b", "def"),
    (r"\bawait ", ""),
    (r"\bAwaitable\[([\w.]+)\]", r"\1"),
    (r"\bAwaitable, ", ""),
    (r"\b__aenter__\b", "__enter__"),
    (r"\b__aexit__\b", "__exit__"),
    (r"\bAsyncClient\b", "Client"),
    (r"\b__aiter__\b", "__iter__"),
    (
        r"\bAsync(Answers|Iterator|KeyValue|PublishedReader|Schedules|Streams?|Subscription|Topics|Watch)\b",
        r"\1",
    ),
    (r"\bAsyncQueue\b", "Queue"),
    (r"\bAsyncWorker\b", "Worker"),
    (
        r"\baio_(answers|connection|kv|listener|pool|published"
        r"|runner|schedules|streams?|topics|transport|waits|writer)\b",
        r"sync_\1",
    ),
    (r"number of coroutines at once", "number of threads at once, and after a fork"),
]
"""(pattern, replacement), applied in order to the whole text."""

MODULE_DOCSTRING = re.compile(r'\A""".*?"""\n', re.DOTALL)
HEADER = '''"""The blocking {what}.

Generated from `{source}` by `scripts/unasync.py`. Do not edit.
"""
'''
TITLES = {
    "tq/client/sync_answers.py": "client for asking tasks",
    "tq/client/sync.py": "client",
    "tq/client/transport/sync_pool.py": "connection pool",
    "tq/client/sync_kv.py": "key-value store client",
    "tq/client/sync_published.py": "reader of published values",
    "tq/client/sync_topics.py": "topics client",
    "tq/client/sync_streams.py": "streams client",
    "tq/client/sync_schedules.py": "schedules client",
    "tq/client/transport/sync_listener.py": "listener for watches and subscriptions",
    "tq/client/transport/sync_stream.py": "watches and subscriptions",
    "tq/client/transport/sync_transport.py": "transport: all that a client owns in one process",
    "tq/client/transport/sync_writer.py": "client's background writer",
    "tq/integrations/rustq/sync.py": "Queue and Worker of rustq",
}


def main() -> int:
    """Return 1 if a rule is unused or --check finds a difference."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--check", action="store_true", help="change nothing, exit 1 if something would change"
    )
    check = parser.parse_args().check
    used: set[str] = set()
    stale = 0
    for target, source in SOURCES.items():
        wanted = generate(target, source, used)
        path = ROOT / target
        found = path.read_text() if path.exists() else ""
        if wanted == found:
            continue
        stale += 1
        if check:
            sys.stdout.writelines(
                difflib.unified_diff(
                    found.splitlines(True), wanted.splitlines(True), target, f"made from {source}"
                )
            )
        else:
            path.write_text(wanted)
    unused = [pattern for pattern, _ in RULES if pattern not in used]
    if unused:
        sys.stderr.write(f"rules that apply to nothing: {', '.join(unused)}\n")
        return 1
    return 1 if check and stale else 0


def generate(target: str, source: str, used: set[str]) -> str:
    """Return the generated text, and add the patterns that matched to `used`."""
    text = (ROOT / source).read_text()
    for pattern, replacement in RULES:
        text, count = re.subn(pattern, replacement, text)
        if count:
            used.add(pattern)
    text, found = MODULE_DOCSTRING.subn(
        lambda _: HEADER.format(what=TITLES[target], source=source), text, count=1
    )
    if not found:
        raise SystemExit(f"{source} does not begin with a docstring")
    return _formatted(text, target)


def _formatted(text: str, target: str) -> str:
    """Sort imports and reformat with ruff, since substitutions affect both."""
    for arguments in (["check", "--select", "I", "--fix", "--quiet"], ["format", "--quiet"]):
        command = [sys.executable, "-m", "ruff", *arguments, "--stdin-filename", str(ROOT / target), "-"]
        run = subprocess.run(command, input=text, capture_output=True, text=True, cwd=ROOT, check=False)
        if run.returncode:
            raise SystemExit(f"ruff could not format {target}: {run.stderr}")
        text = run.stdout
    return text


if __name__ == "__main__":
    raise SystemExit(main())
