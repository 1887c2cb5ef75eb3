"""Reorders the command line before Typer parses it."""

import re
from collections.abc import Sequence

WATCH_SECONDS = 2.0
"""Interval of `--watch` without a value."""
_INTERVAL = re.compile(r"[+-]?[0-9.]+(e[+-]?[0-9]+| ?(ms|s|secs?|m|mins?|h))?", re.IGNORECASE)

GLOBAL_VALUES = frozenset(
    {"--broker-addr", "--api-key", "--format", "--tls-ca", "--tls-cert", "--tls-key", "--timeout"}
)
GLOBAL_SWITCHES = frozenset({"--tls-insecure", "--tls"})
SWITCHES = frozenset(
    {
        "--help",
        "--version",
        "--wait",
        "--force",
        "--yes",
        "--dry-run",
        "--observer",
        "--strict",
        "--cluster",
        "--renew",
        "--restart",
        "--top-level",
        "--parked",
        "--uncompensated",
        "--no-compensate",
        "--replay",
        "--earlier",
        "--memory",
    }
)
"""Command options that take no value. A test checks the list against the commands."""


def hoist_global_options(arguments: Sequence[str]) -> list[str]:
    """Move global options before the command name, where Typer requires them.

    This lets `tq-admin stats --format json` work. Values of other options stay in place even if they look
    like global options, and so does everything after `--`. Repeated `--broker-addr` options become one list,
    the last one first, so that it overrides an alias.
    """
    front: list[str] = []
    rest: list[str] = []
    addresses: list[str] = []
    words = list(arguments)
    while words:
        word = words.pop(0)
        name, has_value, value = word.partition("=")
        if word == "--":
            rest += [word, *words]
            break
        if name == "--watch":
            front.append(f"--watch={value if has_value else _pop_interval(words)}")
        elif name == "--broker-addr" and (has_value or words):
            addresses.append(value if has_value else words.pop(0))
        elif name in GLOBAL_SWITCHES:
            front.append(word)
        elif name in GLOBAL_VALUES:
            front += [word] if has_value or not words else [word, words.pop(0)]
        elif name.startswith("--") and not has_value and name not in SWITCHES and words:
            rest += [word, words.pop(0)]
        else:
            rest.append(word)
    if addresses:
        front = ["--broker-addr", ",".join(filter(None, reversed(addresses))), *front]
    return front + rest


def repeats_broker_addr(arguments: Sequence[str]) -> bool:
    return sum(word.partition("=")[0] == "--broker-addr" for word in arguments) > 1


def _pop_interval(words: list[str]) -> str:
    """Pop and return the next argument if it is a duration; otherwise return the default interval."""
    return words.pop(0) if words and _INTERVAL.fullmatch(words[0]) else str(WATCH_SECONDS)
