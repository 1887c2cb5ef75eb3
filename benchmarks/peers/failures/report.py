"""Turn the results into Markdown: the figures, the settings, and tq's target."""

import platform
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.metadata import version
from itertools import product

from benchmarks.harness import ROOT, median
from benchmarks.pages import hardware, rounded, table
from benchmarks.peers.failures import fleet, systems
from benchmarks.peers.failures.clients import BOUND_S
from benchmarks.peers.failures.events import FAULTS, FLEET
from benchmarks.peers.failures.results import Results
from benchmarks.peers.failures.systems import CELERY_ON_TQ, RABBITMQ, SYSTEMS, TQ
from lab.shell import run

PAGE = ROOT / "docs/project/benchmarks.md"
BEGIN = "<!-- `make peers` writes the failures' results from here to the next comment. -->"
PAUSE_RATIOS_MAX = {"kill": 0.5, "vanish": 0.5}
"""Against RabbitMQ's pause. For the other faults, it is 1."""
COUNTS = ("failed", "lost", "long_repeated", "short_repeated")

Rounds = Sequence[Mapping[str, float]]


def _seconds(value: float) -> str:
    return f"over {BOUND_S:g} s" if value >= BOUND_S else f"{rounded(value)} s"


def _median_and_range(name: str, show: Callable[[float], str], rounds: Rounds) -> str:
    values = [figures[name] for figures in rounds]
    middle, least, most = map(show, (median(values), min(values), max(values)))
    return middle if least == most else f"{middle} ({least} to {most})"


def _total(part: str, whole: str, rounds: Rounds) -> str:
    return " of ".join(f"{sum(figures[name] for figures in rounds):,}" for name in (part, whole))


_PAUSE = partial(_median_and_range, "pause_s", _seconds)
_FAILED = partial(_total, "failed", "sends")
_UNDER_FAULT = {
    "Longest pause of a sender": _PAUSE,
    "Failed sends": _FAILED,
    "Lost tasks": partial(_total, "lost", "accepted"),
    "Long tasks that started twice": partial(_total, "long_repeated", "long"),
    "Short tasks that started twice": partial(_total, "short_repeated", "short"),
}
ROWS = {
    "kill": ("The leader is killed", _UNDER_FAULT),
    "vanish": ("The leader's host vanishes", _UNDER_FAULT),
    "restart": ("All nodes restart in turn", _UNDER_FAULT),
    "first-send": (
        "The first listed host is off",
        {"A new process's first send": _PAUSE, "Failed sends": _FAILED},
    ),
    FLEET: (
        f"No fault, {fleet.SIZE} senders and {fleet.SIZE} workers",
        {
            "Tasks a second, on bare clients without Celery": partial(
                _median_and_range, "tasks_per_s", rounded
            )
        },
    ),
}


def conditions() -> str:
    software = [f"Python {platform.python_version()}"]
    software += [f"{package} {version(package)}" for package in ("tq", "celery", "kombu", "amqp")]
    listing = ("dpkg-query", "--show", "--showformat=${source:Package} ${source:Upstream-Version}\n")
    software += run(*listing, "rabbitmq-server", "erlang-base").splitlines()
    return f"{hardware()}.\n{', '.join(software)}."


def describe_rounds(results: Results) -> str:
    counts = {len(results.rounds(event, system)) for event in ROWS for system in SYSTEMS} - {0}
    if counts <= {1}:
        return "The figures are from one round."
    rounds = " or ".join(map(str, sorted(counts)))
    return f"Times and rates are the median of {rounds} rounds, with their range. Counts are totals."


def results_table(results: Results) -> str:
    rows = []
    for event, (title, measures) in ROWS.items():
        columns = [results.rounds(event, system) for system in SYSTEMS]
        if any(columns):
            rows += [
                (title, measure, *(show(rounds) if rounds else "not measured" for rounds in columns))
                for measure, show in measures.items()
            ]
    text = table(("event", "measure", *(system.title for system in SYSTEMS.values())), rows)
    if broken := results.broken_trials():
        text += f"\n\nThese attempts broke down and gave no figures: {', '.join(broken)}."
    return text


def settings_table() -> str:
    groups: dict[str, Mapping[str, object]] = {
        "Celery on both brokers": systems.CELERY_SETTINGS,
        "Celery on RabbitMQ": systems.AMQP_SETTINGS,
        "Its `broker_transport_options`": systems.AMQP_TRANSPORT_OPTIONS,
        "Their `socket_settings`": systems.AMQP_SOCKET_OPTIONS,
        "Its calls of `apply_async`": systems.AMQP_SEND_OPTIONS,
        "`rabbitmq.conf`": systems.RABBITMQ_CONFIG,
    }
    rows = [("`celery worker` on both brokers", f"`{systems.CELERY_WORKER_OPTIONS}`")]
    rows += [
        (place, ", ".join(f"`{name} = {value}`" for name, value in settings.items()))
        for place, settings in groups.items()
    ]
    return table(("where", "settings"), rows)


def verdicts(results: Results) -> list[str]:
    """Judge each application on tq in every fault that RabbitMQ has met too.

    Its median pause gets a line. A count gets one only if it exceeds RabbitMQ's.
    """
    lines = []
    for event, system in product(FAULTS, (TQ, CELERY_ON_TQ)):
        ours = results.rounds(event, system.name)
        theirs = results.rounds(event, RABBITMQ.name)
        if not (ours and theirs):
            continue
        subject = f"{ROWS[event][0]}: {system.title}"
        ratio = _median_pause_s(ours) / _median_pause_s(theirs)
        ratio_max = PAUSE_RATIOS_MAX.get(event, 1)
        lines.append(
            f"{subject} has {ratio:.2f} of RabbitMQ's pause. "
            f"The target of at most {ratio_max} is {'met' if ratio <= ratio_max else 'missed'}."
        )
        lines += [
            f"{subject} has a greater count of `{name}` than RabbitMQ. The target is missed."
            for name in COUNTS
            if sum(each.get(name, 0) for each in ours) > sum(each.get(name, 0) for each in theirs)
        ]
    return lines


def _median_pause_s(rounds: Rounds) -> float:
    return min(BOUND_S, median([figures["pause_s"] for figures in rounds]))
