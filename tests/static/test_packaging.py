"""The SDK and the full distribution agree, and the SDK leaves versions to the application."""

import re
import tomllib
from collections import defaultdict

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.static.distributions import DISTRIBUTIONS, EXTRAS
from tests.static.sources import ROOT, name_of, sources
from tq.installation import BROKER_LIBRARIES, BROKER_PYTHON

FULL_TEXT = (ROOT / "pyproject.toml").read_text()
FULL = tomllib.loads(FULL_TEXT)["project"]
SDK_FILE = tomllib.loads((ROOT / "packaging/sdk/pyproject.toml").read_text())
SDK = SDK_FILE["project"]


def names(requirements):
    return {Requirement(line).name for line in requirements}


def with_extras(project):
    return project["dependencies"] + [
        line for name in EXTRAS for line in project["optional-dependencies"][name]
    ]


def test_both_have_the_same_version_and_licence():
    version_file = ROOT / "packaging/sdk" / SDK_FILE["tool"]["hatch"]["version"]["path"]

    assert version_file.samefile(ROOT / "tq/version.py")
    for key in ("dynamic", "license"):
        assert SDK[key] == FULL[key]
    assert (ROOT / "packaging/sdk/LICENSE").read_text() == (ROOT / "LICENSE").read_text()


def test_the_broker_needs_the_python_of_development_and_the_sdk_takes_later_ones():
    assert (ROOT / ".python-version").read_text().strip() == BROKER_PYTHON == "3.14"
    assert (
        f"PYTHON_VERSION={BROKER_PYTHON}\n" in (ROOT / "tq/admin/deployment/templates/install.sh").read_text()
    )
    assert (FULL["requires-python"], SDK["requires-python"]) == (">=3.14,<3.15", ">=3.14")


def test_each_floor_is_the_minor_version_that_the_tests_use():
    lines = (ROOT / "constraints.txt").read_text().splitlines()[1:]
    pins = defaultdict(list, celery=[Version("5.6")])  # for Airflow
    pins["prometheus-client"].append(Version("0.26"))  # for Nautobot
    for pin in map(Requirement, lines):
        pins[canonicalize_name(pin.name)] += [Version(each.version) for each in pin.specifier]
    floors = {
        requirement.name: Version(bound.version).release[:2]
        for requirement in map(Requirement, with_extras(FULL))
        for bound in requirement.specifier
        if bound.operator == ">="
    }

    assert floors == {name: min(pins[name]).release[:2] for name in floors}


def test_both_have_the_same_entry_points_except_the_broker():
    assert SDK["entry-points"] == FULL["entry-points"]
    assert SDK["scripts"] == {
        name: target for name, target in FULL["scripts"].items() if not target.startswith("tq.broker")
    }


def test_both_have_the_same_extras_and_floors():
    assert set(SDK["dependencies"]) < set(FULL["dependencies"])
    assert sorted(SDK["optional-dependencies"]) == sorted(EXTRAS)
    for name, requirements in SDK["optional-dependencies"].items():
        assert set(requirements) - set(FULL["dependencies"]) == set(FULL["optional-dependencies"][name])


def test_sdk_caps_no_version():
    assert {bound.operator for line in with_extras(SDK) for bound in Requirement(line).specifier} == {">="}


def test_every_cap_of_the_full_distribution_gives_its_reason():
    capped = [
        line for line in with_extras(FULL) if any(b.operator != ">=" for b in Requirement(line).specifier)
    ]

    assert [line for line in capped if not re.search(f'"{re.escape(line)}".*# ', FULL_TEXT)] == []


def test_broker_is_recognized_by_libraries_that_only_the_full_distribution_installs():
    full_only = names(FULL["dependencies"]) - names(SDK["dependencies"])

    assert {DISTRIBUTIONS.get(library, library) for library in BROKER_LIBRARIES} <= full_only


def test_nothing_tells_a_user_to_install_tq_by_name():
    by_name = re.compile(r"""(pipx? install|uv add|tool install) (-\S+ )*['"]?tq(-sdk)?(?![\w./-]|\S* @)""")

    assert [name_of(path) for path in sources("*.md", "tq/*.py") if by_name.search(path.read_text())] == []
