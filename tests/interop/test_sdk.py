"""The SDK, built and installed in each documented way, and resolved beside large applications."""

import shutil
import zipfile

import pytest

from lab.builds import run
from lab.processes import broker_address
from tests.support.brokers import start_broker
from tests.support.environments import SDK, empty_environment, sdk_environment, uv, with_extras
from tests.support.paths import ROOT
from tq.version import VERSION

DEPENDENCIES_MAX = 24
SIZE_BYTES_MAX = 45_000_000
"""On disk, without the bytecode that Python caches."""
APPLICATIONS = ("apache-airflow[celery]", "nautobot", "weblate", "supabase")
ROUND_TRIP = """
import sys, tq
with tq.Client(sys.argv[1]) as client:
    print(client.get_task(client.submit_task("t", b"")).status)
"""


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """A git repository with the sources of the working tree."""
    directory = tmp_path_factory.mktemp("checkout")
    for name in ("tq", "packaging"):
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__", "build"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, directory)
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
    for command in (("init",), ("add", "."), (*identity, "commit", "--message", "Import")):
        run("git", *command, directory=directory)
    return directory


@pytest.fixture(scope="module")
def wheel(checkout, tmp_path_factory):
    """The SDK's wheel, which uv builds from its source distribution."""
    directory = tmp_path_factory.mktemp("dist")
    uv("build", "--out-dir", directory, checkout / "packaging" / "sdk")
    return directory / f"tq_sdk-{VERSION}-py3-none-any.whl"


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("broker")) as broker:
        yield broker_address(broker)


def test_sdk_is_small_and_has_no_broker(tmp_path):
    environment = sdk_environment(tmp_path)
    installed = environment.versions()
    files = [path for path in (tmp_path / "lib").rglob("*") if "__pycache__" not in path.parts]

    assert installed.pop("tq-sdk") == VERSION
    assert len(installed) <= DEPENDENCIES_MAX, sorted(installed)
    assert sum(path.stat().st_blocks * 512 for path in files) <= SIZE_BYTES_MAX
    assert sorted(path.name for path in (tmp_path / "bin").glob("tq-*")) == ["tq-admin", "tq-worker"]


@pytest.mark.parametrize("source", ["path", "editable", "wheel", "git"])
def test_pip_installs_a_working_sdk(source, checkout, wheel, address, tmp_path):
    arguments = {
        "path": [checkout / "packaging" / "sdk"],
        "editable": ["--editable", checkout / "packaging" / "sdk"],
        "wheel": [wheel],
        "git": [f"tq-sdk @ git+file://{checkout}#subdirectory=packaging/sdk"],
    }
    environment = empty_environment(tmp_path / "environment")
    environment.install("pip")
    run(environment.python, "-m", "pip", "install", "--no-compile", *arguments[source])

    assert run(environment.python, "-c", ROUND_TRIP, address, directory=tmp_path) == "pending\n"
    assert "pending" in run(environment.program("tq-admin"), "--broker-addr", address, "list")
    run(environment.program("tq-worker"), "--broker-addr", address, "--check", directory=tmp_path)


def test_both_distributions_have_the_same_files(checkout, wheel, tmp_path):
    uv("build", "--wheel", "--out-dir", tmp_path, checkout)

    def package_files(path):
        with zipfile.ZipFile(path) as archive:
            return sorted(name for name in archive.namelist() if name.startswith("tq/"))

    assert package_files(wheel) == package_files(tmp_path / f"tq-{VERSION}-py3-none-any.whl")
    assert "tq/py.typed" in package_files(wheel)


def test_full_distribution_can_be_installed_over_the_sdk(checkout, address, tmp_path):
    environment = sdk_environment(tmp_path / "environment", extras=["testing"])
    (tmp_path / "test_it.py").write_text("def test_it(tq_app): tq_app.advance('1h')")
    assert "1 passed" in run(environment.python, "-m", "pytest", "test_it.py", directory=tmp_path)

    environment.install(checkout)

    assert "1 passed" in run(environment.python, "-m", "pytest", "test_it.py", directory=tmp_path)
    assert "valid" in run(environment.program("tq-broker"), "--validate", directory=tmp_path)
    run(environment.program("tq-worker"), "--broker-addr", address, "--check", directory=tmp_path)


@pytest.mark.parametrize("application", APPLICATIONS)
def test_sdk_accepts_every_version_that_an_application_resolves_to(application, tmp_path):
    def resolve(*requirements):
        (tmp_path / "requirements.in").write_text("\n".join(requirements))
        options = ("--python-version", "3.14", "--no-annotate", "--no-header", "--refresh-package", "tq-sdk")
        return uv("pip", "compile", *options, tmp_path / "requirements.in").splitlines()

    pins = resolve(application)

    assert set(pins) < set(resolve(*pins, with_extras(SDK, ["celery"])))
