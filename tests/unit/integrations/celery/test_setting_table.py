"""The table of Celery's settings is complete, and its warnings are given."""

import re
from pathlib import Path

import celery
import pytest
from celery import Celery
from celery.app.defaults import DEFAULTS

from tests.support.paths import ROOT
from tests.unit.integrations.celery.conftest import FLAGS
from tq.integrations.celery.setting_table import ROWS, Treatment, notes_of, row_of
from tq.integrations.celery.settings import check_settings
from tq.integrations.celery.tq_worker.worker_settings import warn_about_ignored

NAMES = [name for row in ROWS for name in row.names.split()]
WARNED = [*notes_of(Treatment.WARNING), *notes_of(Treatment.TRANSPORT_WARNING)]
STOCK_WORKER = ("worker", "apps", "bin", "concurrency", "contrib", "beat.py", "app/log.py", "app/defaults.py")
"""The parts of Celery that read settings and that `tq-worker` does not use for that."""


@pytest.fixture
def warnings_of(caplog):
    def warnings_of(app, flags=FLAGS):
        caplog.clear()
        check_settings(app)
        warn_about_ignored(app, flags)
        return [text for text in caplog.messages if "ignore" in text]

    return warnings_of


def changed(name):
    default = DEFAULTS[name]
    if default is True or (default is None and True in row_of(name).harmless):
        return False
    return {"other": 1} if isinstance(default, dict) else "other"


def test_every_setting_of_the_installed_celery_has_one_row():
    assert [name for name in DEFAULTS if row_of(name) is None] == []
    assert len(NAMES) == len(set(NAMES))


def test_no_wildcard_hides_a_new_setting_of_the_worker():
    assert not {"worker_*", "task_*", "broker_*", "result_*", "control_*", "event_*"} & set(NAMES)


def test_every_row_names_settings_that_exist():
    namespaces = {f"{name.partition('_')[0]}_*" for name in DEFAULTS}

    assert set(NAMES) - set(DEFAULTS) - namespaces == set()


def test_an_honoured_setting_is_read_by_code_that_runs_under_tq_worker():
    package = Path(celery.__file__).parent
    files = [
        each for each in package.rglob("*.py") if not str(each.relative_to(package)).startswith(STOCK_WORKER)
    ]
    files += (ROOT / "tq/integrations/celery/tq_worker").glob("*.py")
    words = {word for each in files for word in re.findall(r"\w+", each.read_text())}

    assert [name for name in notes_of(Treatment.HONOURED) if "*" not in name and name not in words] == []


def test_the_defaults_get_no_warning(app, warnings_of):
    assert warnings_of(app) == []


@pytest.mark.parametrize("name", WARNED)
def test_a_changed_setting_gets_one_warning(app, warnings_of, name):
    app.conf[name] = changed(name)

    (warning,) = warnings_of(app)
    assert f"ignores {name}" in warning


@pytest.mark.parametrize("name", WARNED)
def test_celery_worker_warns_only_of_what_the_transport_ignores(app, caplog, name):
    app.conf[name] = changed(name)

    check_settings(app)

    assert (name in caplog.text) == (row_of(name).treatment is Treatment.TRANSPORT_WARNING)


def test_values_that_ask_for_what_happens_anyway_get_no_warning(app, warnings_of):
    app.conf.update({name: row.harmless[0] for row in ROWS if row.harmless for name in row.names.split()})

    assert warnings_of(app) == warnings_of(app, FLAGS._replace(kind="thread", max_tasks=5)) == []


@pytest.mark.parametrize(
    ("name", "namespace"),
    [("CELERYD_PREFETCH_MULTIPLIER", None), ("CELERY_WORKER_PREFETCH_MULTIPLIER", "CELERY")],
)
def test_old_and_prefixed_names_get_the_warning_too(warnings_of, name, namespace):
    app = Celery(set_as_current=False)
    app.config_from_object({name: 1}, namespace=namespace)

    (warning,) = warnings_of(app)
    assert "worker_prefetch_multiplier = 1" in warning


def test_a_setting_of_a_newer_celery_gets_a_warning_without_its_value(app, warnings_of, monkeypatch):
    monkeypatch.setitem(DEFAULTS, "worker_future_token", "default")
    assert warnings_of(app) == []

    app.conf.worker_future_token = "secret"

    (warning,) = warnings_of(app)
    assert "worker_future_token" in warning and "secret" not in warning


@pytest.mark.parametrize(
    ("name", "value", "kind"),
    [("task_soft_time_limit", 5, "thread"), ("worker_redirect_stdouts_level", "LOUD", "process")],
)
def test_an_honoured_setting_gets_a_warning_where_it_cannot_apply(app, warnings_of, name, value, kind):
    app.conf[name] = value

    (warning,) = warnings_of(app, FLAGS._replace(kind=kind))
    assert f"ignores {name}" in warning
