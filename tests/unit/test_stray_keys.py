"""A key that a space has parted from its flag stays out of usage errors."""

import pytest

from tq.admin.main import main as admin
from tq.broker.main import main as broker
from tq.config.flags import parse_flags
from tq.worker.main import _parser
from tq.worker.main import main as worker

KEY = "tq_s3cret-value"
SLIPS = [["--api-key=", KEY], ["--api-key", "=", f"{KEY}=="], [f"--api-key{KEY}"], [f"--api-key {KEY}"]]


@pytest.mark.parametrize("slip", SLIPS, ids=["after", "around", "missing", "quoted"])
@pytest.mark.parametrize(
    ("main", "before", "after"),
    [
        (worker, [], []),
        (worker, ["tq.worker.builtin:app"], []),
        (worker, [], ["tq.worker.builtin:app"]),
        (broker, [], []),
        (admin, [], ["stats"]),
        (admin, ["stats"], []),
        (admin, ["status"], []),
    ],
)
def test_usage_error_does_not_show_the_key(capsys, main, before, after, slip):
    try:
        code = main([*before, *slip, *after])
    except SystemExit as end:
        code = end.code

    output = capsys.readouterr()
    assert code == 2
    assert "error" in output.err.lower()
    assert "s3cret" not in output.out + output.err


def test_empty_key_before_the_app_still_works(tmp_path, monkeypatch):
    (tmp_path / "stray_shop.py").touch()
    monkeypatch.chdir(tmp_path)

    for app in ("stray_shop:app", "tq.worker.builtin:app", "wave"):
        assert parse_flags(_parser(), ["--api-key=", app])["app"] == app


def test_empty_key_before_a_command_does_not_hide_its_name(capsys):
    assert admin(["--api-key=", "status"]) == 2
    assert "tq-admin status" in capsys.readouterr().err
