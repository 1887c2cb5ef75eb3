"""Table views of timings, series and releases."""

from tq.admin.output.humanize import age, bar, duration, number
from tq.admin.output.model import Cell, Grid, Part, Styled, TypeName, View
from tq.json_views import iso_timestamp
from tq.messages import Deploy, Releases, Series, Timings


def error_rate(rate: float | None) -> Cell:
    return "-" if rate is None else Styled(f"{rate:.1%}", "red" if rate else "")


def of_timings(timings: Timings) -> View:
    rows = [
        (
            TypeName(one.task_type),
            number(one.completed),
            number(one.dead_lettered),
            error_rate(one.dead_letter_rate),
            number(one.failed),
            *map(run_time, (one.mean_ms, one.p50_ms, one.p99_ms, one.total_ms)),
        )
        for one in timings.types
    ]
    window = f"the last {duration(timings.window_ms)}"
    if not rows:
        return [Styled(f"no attempt ended in {window}")]
    headers = (
        "TYPE",
        ">COMPLETED",
        ">DEAD",
        ">ERROR RATE",
        ">FAILED ATTEMPTS",
        ">MEAN",
        ">P50",
        ">P99",
        ">TOTAL",
    )
    grid = Grid(headers, rows, shortened=("TYPE",), optional=(">DEAD", ">P50", ">TOTAL"))
    return [
        grid,
        Styled(f"{window}; the error rate counts tasks, and the times their runs, estimated", "dim"),
    ]


def of_series(series: Series) -> View:
    """Make a table with one row per step of a series, from the first in which anything happened."""
    rows: list[tuple[Cell, ...]] = []
    for step, (completed, failed) in enumerate(zip(series.completed, series.failed, strict=True)):
        start_ms = series.start_ms + step * series.step_ms
        deploys = [_deploy(one) for one in series.deploys if 0 <= one.at_ms - start_ms < series.step_ms]
        if rows or deploys or completed > 0 or failed > 0:
            rows.append(
                (
                    f"{(iso_timestamp(start_ms) or '')[:16]}Z",
                    number(completed),
                    Styled(bar(completed, max(series.completed)), "green"),
                    "-" if failed < 0 else Styled(number(failed), "red" if failed else ""),
                    *(
                        run_time(each[step]) if each else "-"
                        for each in (series.run_p50_ms, series.run_p99_ms)
                    ),
                    ", ".join(deploys),
                )
            )
    if not rows:
        return [Styled(f"no attempt ended in the last {duration(series.step_ms * len(series.completed))}")]
    grid = Grid(("FROM", ">COMPLETED", "", ">FAILED", ">P50", ">P99", "DEPLOYS"), rows, optional=("",))
    return [grid, Styled(f"steps of {duration(series.step_ms)}; percentiles are estimates", "dim")]


def of_releases(found: Releases, now_ms: int) -> View:
    if not found.releases:
        return [Styled("no release is known; start workers with --release LABEL")]
    rows = [
        (
            one.release,
            number(one.workers),
            number(one.completed),
            number(one.failed),
            error_rate(one.error_rate),
            age(one.first_seen_ms, now_ms),
            "now" if one.workers else age(one.last_seen_ms, now_ms),
        )
        for one in found.releases
    ]
    headers = ("RELEASE", ">WORKERS", ">COMPLETED", ">FAILED", ">ERROR RATE", ">FIRST SEEN", ">LAST SEEN")
    parts: list[Part] = [Grid(headers, rows, unwrapped=0)]
    for one in found.releases:
        if one.is_suspect:
            parts.append(Styled(f"release {one.release} fails much more often than the other workers", "red"))
    latest = f"; latest: {_deploy(found.deploys[-1])}" if found.deploys else ""
    return [*parts, Styled(f"attempts of the last {duration(found.window_ms)}{latest}", "dim")]


def _deploy(deploy: Deploy) -> str:
    return f"{'rollback to' if deploy.is_rollback else 'deploy of'} {deploy.release}"


def run_time(ms: int) -> str:
    """Like `duration`, but never 5 % off: whole seconds would show 1.9 s as 1 s."""
    if ms <= 0:
        return "-" if ms else "<1ms"
    return f"{ms / 1000:.3g}s" if 1_000 <= ms < 60_000 else duration(ms)
