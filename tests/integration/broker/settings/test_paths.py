"""A URL is not silently taken for a local directory, and `--validate` loads the files that a start loads."""

import asyncio
from pathlib import Path

import pytest

from tests.integration.broker.auth.certificates import Authority
from tests.integration.broker.settings.table import clustered, standalone, started, validated, write
from tests.support.admin import Admin
from tests.support.waiting import async_wait_until
from tq import AsyncClient
from tq.broker.main import main
from tq.broker.storage.data_dir import Marker, pack_marker
from tq.config import ConfigProblems
from tq.errors import BadRequest
from tq.version import CLUSTER_VERSION


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    """A URL that is taken for a path creates a directory here."""
    directory = tmp_path / "working"
    directory.mkdir()
    monkeypatch.chdir(directory)
    yield
    assert not list(directory.iterdir())


def validate(directory, settings):
    return main(["--config", write(directory, settings), "--validate"])


@pytest.mark.parametrize("url", ["s3://bucket/tq", "s3://bucket", "gs://bucket/tq", "az://container/tq"])
def test_a_url_of_an_object_store_selects_a_continuous_backup(tmp_path, url):
    assert validated(tmp_path, {"backup.directory": url}).backup.url == url


@pytest.mark.parametrize(
    "url",
    [
        "ftp://host/tq",
        "https://host/tq",
        "s3://",
        "file://relative/tq",
        "s3://key:hunter2@bucket/tq",
        "s3://bucket/tq?token=hunter2",
    ],
)
def test_another_backup_url_is_refused_without_being_quoted(tmp_path, url):
    with pytest.raises(ConfigProblems, match="cannot be written to this URL") as refusal:
        validated(tmp_path, {"backup.directory": url})
    assert "hunter2" not in str(refusal.value)


def test_a_backup_url_inside_the_data_directory_is_refused(tmp_path):
    data = tmp_path / "the data"
    with pytest.raises(ConfigProblems, match="inside the data directory"):
        validated(tmp_path, {"persistence.data_dir": str(data), "backup.directory": (data / "b").as_uri()})


@pytest.mark.parametrize(("name", "spell"), [("my backups", Path.as_uri), ("100% [a] #1 ?é", str)])
async def test_a_continuous_backup_goes_to_the_directory_that_is_named(tmp_path, name, spell):
    directory = tmp_path / name
    backup = {"backup.directory": spell(directory), "backup.log_interval_seconds": 0.1}
    async with started(validated(tmp_path, standalone(tmp_path) | backup)) as (_, addresses):
        async with AsyncClient(addresses["tcp"]) as client:
            await client.submit_task("t")
        await async_wait_until(lambda: any(each.is_file() for each in directory.rglob("*")))
    assert {each.name for each in tmp_path.iterdir()} == {name, "data", "tq.yaml", "working"}


async def test_a_single_backup_to_a_url_is_refused(tmp_path):
    url = (tmp_path / "backup").as_uri()
    async with started(validated(tmp_path, standalone(tmp_path))) as (_, addresses):
        done = await asyncio.to_thread(Admin(addresses["tcp"]).run, "backup", url)
        assert done.exit_code != 0
        assert "backup.directory" in done.errors
        async with AsyncClient(addresses["tcp"]) as client:
            with pytest.raises(BadRequest, match="not an absolute path"):
                await client.backup(url)


def test_validation_refuses_a_url_as_the_data_directory(tmp_path, capsys):
    assert validate(tmp_path, {"persistence.data_dir": "s3://bucket/tq"}) == 2
    assert "names a local directory" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["raft.tls_ca", "raft.tls_cert", "raft.tls_key"])
def test_validation_refuses_raft_certificates_that_a_broker_cannot_load(tmp_path, capsys, name):
    authority = Authority(tmp_path, "raft")
    pair = authority.issue("n1")
    settings = clustered("127.0.0.1:1", "127.0.0.1:2")
    settings |= {"raft.tls_ca": authority.path, "raft.tls_cert": pair.cert, "raft.tls_key": pair.key}
    assert validate(tmp_path, settings) == 0
    Path(settings[name]).write_text("not PEM")
    assert validate(tmp_path, settings) == 2
    assert "the certificates cannot be used" in capsys.readouterr().err


def test_validation_reports_all_that_a_start_would_find_and_changes_nothing(tmp_path, capsys):
    (data := tmp_path / "data").mkdir()
    (data / "node.json").write_bytes(pack_marker(Marker(CLUSTER_VERSION + 1, "node", 1, 0, is_new=False)))
    (junk := tmp_path / "junk").write_text("not PEM")
    tls = {"api.enable_tls": True, "api.tls_cert_path": str(junk), "api.tls_key_path": str(junk)}

    assert validate(tmp_path, tls | {"persistence.data_dir": str(data)}) == 2

    errors = capsys.readouterr().err
    assert "2 problems" in errors and "written by a newer tq" in errors and "api.tls_cert_path" in errors
    assert [each.name for each in data.iterdir()] == ["node.json"]


def test_validation_refuses_a_data_directory_that_is_a_file_or_corrupt(tmp_path, capsys):
    (file := tmp_path / "node.json").write_text("{")

    for directory, problem in ((file, "is a file"), (tmp_path, "is corrupt")):
        assert validate(tmp_path, {"persistence.data_dir": str(directory)}) == 2
        assert problem in capsys.readouterr().err
