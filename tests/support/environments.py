"""Fresh virtual environments that have tq, installed by path, beside other packages."""

import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from lab.builds import cache_directory, run
from lab.processes import ProcessFailed, program
from tests.support.paths import ROOT

SDK = ROOT / "packaging" / "sdk"
EXTRAS = ("celery", "django", "offload", "otel", "rustq", "sqlalchemy", "stackduck", "testing")
THIS_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"


@dataclass(frozen=True)
class Environment:
    directory: Path

    @property
    def python(self):
        return self.program("python")

    def program(self, name):
        return str(self.directory / "bin" / name)

    def install(self, *arguments):
        """Takes what `uv pip install` takes."""
        # uv would reuse a build of tq for as long as its pyproject.toml is unchanged.
        rebuild = ("--refresh-package", "tq-sdk", "--refresh-package", "tq")
        uv("pip", "install", "--python", self.python, *rebuild, *arguments)

    def versions(self):
        """The version of each installed distribution, by name."""
        lines = uv("pip", "list", "--python", self.python, "--format", "freeze").splitlines()
        return dict(line.lower().split("==") for line in lines)


def sdk_environment(directory, *packages, extras=(), python=THIS_PYTHON):
    """Create an environment with the SDK and `packages`, which may include options of `uv pip install`.

    environment = sdk_environment(tmp_path / "env", "celery==5.6.*", extras=["celery"], python="3.15")
    run(environment.program("celery"), "--version")
    """
    environment = empty_environment(directory, python)
    environment.install(with_extras(SDK, extras), *packages)
    return environment


def empty_environment(directory, python=THIS_PYTHON):
    uv("venv", "--clear", "--python", find_python(python), directory)
    return Environment(Path(directory))


def with_extras(project, extras):
    return f"{project}[{','.join(extras)}]" if extras else str(project)


def uv(*arguments):
    # uv's own certificates would not trust a private package index that the system trusts.
    return run(program("uv"), *arguments, env={"UV_SYSTEM_CERTS": "1", "UV_PYTHON_DOWNLOADS": "never"})


def find_python(version):
    """The interpreter of a version such as "3.15" or "3.14t": one that uv finds, or else conda-forge's."""
    if version == THIS_PYTHON:
        return sys.executable
    prefix = cache_directory() / f"python{version}"
    created = prefix / "bin" / "python"
    if created.exists():
        return str(created)
    search = (program("uv"), "python", "find", "--system", "--no-project", version)
    found = subprocess.run(search, capture_output=True, text=True, check=False)
    if found.returncode == 0:
        return found.stdout.strip()
    if shutil.which("micromamba") is None:
        raise ProcessFailed(
            f"Python {version} is required; put python{version} on PATH, run `uv python install {version}`, "
            "or install micromamba"
        )
    channel = ("--override-channels", "--channel", "conda-forge")
    package = f"python-freethreading={version[:-1]}" if version.endswith("t") else f"python={version}"
    run("micromamba", "create", "--yes", "--prefix", prefix, *channel, package)
    return str(created)
