"""The tables of releases, history and matches show labels and errors as text."""

from tests.unit.admin.rendering import ID_TEXT, NOW_MS, TASK_ID, task, text_of
from tq import messages as m
from tq.admin.output import history_tables, tables

LABEL = "[red]v2[/red]"


def test_releases_name_the_suspect_and_the_latest_deploy():
    releases = (
        m.ReleaseView(LABEL, 0, 1, 3, True, 1, NOW_MS - 5_000),
        m.ReleaseView("v1", 2, 9, 0, False, 1, 1),
    )
    found = m.Releases(releases, (m.Deploy(1, "v1", True),), 60_000, 10, 3)

    shown = text_of(history_tables.of_releases(found, NOW_MS))

    assert shown.splitlines()[1].split()[:5] == [LABEL, "0", "1", "3", "75.0%"]
    assert f"release {LABEL} fails much more often" in shown
    assert "latest: rollback to v1" in shown


def test_history_starts_with_the_first_activity_and_marks_deploys():
    counts = (-1, 0, 7, 0)
    series = m.Series(0, 0, *[counts] * 6, m.Latency(0), 60_000, (-1, -1, 0, -1), (-1, -1, 1_900, -1))

    shown = text_of(history_tables.of_series(series._replace(deploys=(m.Deploy(190_000, LABEL, False),))))

    busy, idle = shown.splitlines()[1:3]
    assert busy.startswith("1970-01-01T00:02Z") and busy.split()[-3:] == ["7", "<1ms", "1.9s"]
    assert idle.rstrip().endswith(f"deploy of {LABEL}")


def test_a_search_says_which_error_matched():
    page = m.SearchPage((task(),), 1, 0, (m.SearchMatch("error", f"\x1b[2J{LABEL}", 2),))

    shown = text_of(tables.of_search(page, NOW_MS))

    assert "error of attempt 2: " in shown and LABEL in shown and "\x1b" not in shown


def test_stats_name_the_longest_running_task_and_closed_keys():
    stats = m.Stats(*[0] * 17, (), longest_running=m.RunningTask(TASK_ID, "echo", "w1", 900_000))

    shown = text_of(tables.of_stats(stats._replace(broken_keys=1, closed_limits=("vendor",))))

    assert f"15m, echo {ID_TEXT} on w1" in shown
    assert "1 broken, 0 paused, of vendor" in shown
