"""Generate the blocking clients from the async ones by text substitution.

    python scripts/unasync.py           write the files
    python scripts/unasync.py --check   exit 1 if a file is out of date

An unused rule is an error. The connection and wait modules differ too much to generate; both of their
versions are written by hand with the same interface.
"""

import argparse
import difflib
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

SOURCES = {
    "tq/client/sync/client.py": "tq/client/aio/client.py",
    "tq/client/sync/pool.py": "tq/client/aio/pool.py",
    "tq/client/sync/answers.py": "tq/client/aio/answers.py",
    "tq/client/sync/kv.py": "tq/client/aio/kv.py",
    "tq/client/sync/published.py": "tq/client/aio/published.py",
    "tq/client/sync/results.py": "tq/client/aio/results.py",
    "tq/client/sync/bulk.py": "tq/client/aio/bulk.py",
    "tq/client/sync/topics.py": "tq/client/aio/topics.py",
    "tq/client/sync/streams.py": "tq/client/aio/streams.py",
    "tq/client/sync/schedules.py": "tq/client/aio/schedules.py",
    "tq/client/sync/listener.py": "tq/client/aio/listener.py",
    "tq/client/sync/watches.py": "tq/client/aio/watches.py",
    "tq/client/sync/transport.py": "tq/client/aio/transport.py",
    "tq/client/sync/writer.py": "tq/client/aio/writer.py",
    "tq/integrations/rustq/sync.py": "tq/integrations/rustq/aio.py",
}
"""The source of each generated file."""

RULES = [
    (r"\basync def\b", "def"),
    (r"\bawait ", ""),
    (r"\basync for\b", "for"),
    (r"\bAwaitable\[([\w.]+)\]", r"\1"),
    (r"\bAwaitable, ", ""),
    (r"\b__aenter__\b", "__enter__"),
    (r"\b__aexit__\b", "__exit__"),
    (r"\bAsyncClient\b", "Client"),
    (r"\b__aiter__\b", "__iter__"),
    (
        r"\bAsync(Answers|Iterator|KeyValue|PublishedReader|Schedules|Streams?|Subscription|BulkMethods|Topics|Watch)\b",
        r"\1",
    ),
    (r"\bAsyncQueue\b", "Queue"),
    (r"\bAsyncWorker\b", "Worker"),
    (r"\btq\.client\.aio\b", "tq.client.sync"),
    (r"\baio_runner\b", "sync_runner"),
    (r"number of coroutines at once", "number of threads at once, and after a fork"),
]
"""(pattern, replacement), applied in order to the whole text."""

MODULE_DOCSTRING = re.compile(r'\A""".*?"""\n', re.DOTALL)
HEADER = '''"""The blocking {what}.

Generated from `{source}` by `scripts/unasync.py`. Do not edit.
"""
'''
TITLES = {
    "tq/client/sync/answers.py": "client for asking tasks",
    "tq/client/sync/client.py": "client",
    "tq/client/sync/pool.py": "connection pool",
    "tq/client/sync/kv.py": "key-value store client",
    "tq/client/sync/published.py": "reader of published values",
    "tq/client/sync/results.py": "reader of large results and failed members",
    "tq/client/sync/bulk.py": "client's methods for sets of tasks",
    "tq/client/sync/topics.py": "topics client",
    "tq/client/sync/streams.py": "streams client",
    "tq/client/sync/schedules.py": "schedules client",
    "tq/client/sync/listener.py": "listener for watches and subscriptions",
    "tq/client/sync/watches.py": "watches and subscriptions",
    "tq/client/sync/transport.py": "transport: all that a client owns in one process",
    "tq/client/sync/writer.py": "client's background writer",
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
