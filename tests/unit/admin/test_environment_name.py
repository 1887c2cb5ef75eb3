"""Which changes make a deploy build a new virtual environment."""

import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tq.admin.deployment.environment_name import inputs_of
from tq.admin.deployment.files import install_script

COMMIT = "0123456789abcdef0123456789abcdef01234567"


@pytest.fixture(autouse=True)
def application(tmp_path, monkeypatch):
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")
    write("../packages/tq-1.0-py3-none-any.whl", "tq")
    write("requirements.txt", "")


def write(name, content):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())


def inputs(option="--requirement"):
    return inputs_of(Path("../packages"), option, Path("requirements.txt"))


def name(option="--requirement"):
    return inputs(option).digest.hexdigest()


def is_renamed_by(path):
    write(path, "# old")
    before = name()
    assert name() == before
    write(path, "# new")
    return name() != before


@pytest.mark.parametrize(
    ("line", "path"),
    [
        ("", "requirements.txt"),
        ("", "../packages/tq-1.0-py3-none-any.whl"),
        ("", "../packages/billing-1.0-py3-none-any.whl"),
        ("", "../packages/billing-1.0.tar.gz"),
        ("-r base.txt", "base.txt"),
        ("-rbase.txt", "base.txt"),
        ("  -r   pins/base.txt  # shared", "pins/base.txt"),
        ("--requirement=base.txt", "base.txt"),
        ("--requirement base.txt", "base.txt"),
        ("-c pins.txt", "pins.txt"),
        ("--constraint pins.txt", "pins.txt"),
        ('-r "our pins.txt"', "our pins.txt"),
        ("-r \\\n  base.txt", "base.txt"),
        ("# a comment \\\n-r base.txt", "base.txt"),
        ("-r ${STAGE}.txt", "production.txt"),
        ("-r file://{here}/base.txt", "base.txt"),
        ("vendor/billing-1.0-py3-none-any.whl", "vendor/billing-1.0-py3-none-any.whl"),
        ("./billing-1.0.tar.gz[pdf] ; python_version > '3'", "billing-1.0.tar.gz"),
        ("billing[pdf] @ file://{here}/billing-1.0.zip", "billing-1.0.zip"),
        ("-e .", "pyproject.toml"),
        ("./libs/billing[pdf]", "libs/billing/setup.py"),
        ("--find-links vendor\nbilling", "vendor/billing-1.0-py3-none-any.whl"),
    ],
)
def test_an_input_changes_the_name(line, path, tmp_path, monkeypatch):
    monkeypatch.setenv("STAGE", "production")
    write("requirements.txt", line.replace("{here}", str(tmp_path / "shop")))

    assert is_renamed_by(path)


def test_a_file_that_is_not_utf_8_is_named():
    write("requirements.txt", "-r base.txt")
    write("base.txt", "requests".encode("utf-16"))

    with pytest.raises(SystemExit, match=r"base.txt is not UTF-8 text; save it as UTF-8"):
        is_renamed_by("other.txt")


def test_a_file_from_windows_includes_another():
    write("requirements.txt", "-r base.txt\r\nrequests\r\n".encode("utf-8-sig"))

    assert is_renamed_by("base.txt")


def test_an_included_file_names_others_relative_to_itself_and_a_cycle_ends():
    write("requirements.txt", "-r pins/production.txt")
    write("pins/production.txt", "-r base.txt\n-r ../requirements.txt\n-r missing.txt")

    assert is_renamed_by("pins/base.txt")


@pytest.mark.parametrize(
    ("line", "path"),
    [
        ("requests", "shop/tasks.py"),
        ("-e .", "shop/tasks.py"),
        ("# -r development.txt", "development.txt"),
        ("requests", "../packages/constraints.txt"),
    ],
)
def test_other_files_leave_the_name_as_it_is(line, path):
    write("requirements.txt", line)

    assert not is_renamed_by(path)


def test_constraints_do_not_share_an_environment_with_the_same_requirements():
    assert name("--constraint") != name("--requirement")


@pytest.mark.parametrize("line", [".", "-e .", ".[pdf]"])
def test_two_applications_that_install_themselves_do_not_share_an_environment(line, monkeypatch):
    write("requirements.txt", line)
    write("../mail/requirements.txt", line)
    shop = name()
    monkeypatch.chdir("../mail")

    assert name() != shop


def test_the_minor_version_of_python_counts_and_its_patch_release_does_not(monkeypatch):
    before = name()
    monkeypatch.setattr(sys, "version_info", (*sys.version_info[:2], 99))
    monkeypatch.setattr(sys, "version", "3.14.99")
    assert name() == before

    monkeypatch.setitem(sysconfig.get_config_vars(), "SOABI", "cpython-399-x86_64-linux-gnu")
    assert name() != before


@pytest.mark.parametrize(
    ("line", "is_unwatched"),
    [
        ("./libs", True),
        ("billing @ git+https://example.com/billing@main", True),
        ("-e git+ssh://git@example.com/billing#egg=billing", True),
        ("-r https://example.com/base.txt", True),
        (f"billing @ git+https://example.com/billing@{COMMIT}", False),
        ("https://example.com/billing-1.0-py3-none-any.whl", False),
        ("--index-url https://example.com/simple", False),
        ("-e ./libs", False),
        ("libs==1.0", False),
        ("libs", False),
    ],
)
def test_lines_whose_changes_go_unnoticed_are_listed(line, is_unwatched):
    write("libs/setup.py", "")
    write("requirements.txt", f"requests\n{line}\n")

    assert [each.split(" of ")[0] for each in inputs().unwatched] == ["line 2"] * is_unwatched


def test_the_copy_in_the_script_warns_only_when_it_reuses_an_environment_and_shows_no_password(tmp_path):
    write("requirements.txt", "git+https://deploy:hunter2@example.com/billing")
    program = install_script().split("<<'END'\n")[1].split("\nEND\n")[0]
    command = [sys.executable, "-IS", "-", tmp_path, "../packages", "--requirement", "requirements.txt"]

    first = subprocess.run(command, input=program, capture_output=True, text=True, check=True)
    write(f"{first.stdout.strip()}/complete", "")
    second = subprocess.run(command, input=program, capture_output=True, text=True, check=True)

    assert (first.stderr, second.stdout) == ("", first.stdout)
    assert f"line 1 of {tmp_path}/shop/requirements.txt" in second.stderr
    assert "hunter2" not in second.stderr


@pytest.mark.parametrize(
    ("included", "has_hashes"),
    [
        ("six==1.17.0 \\\n    --hash=sha256:00\n", True),
        ("--require-hashes\n", True),
        ("six  # --hash\n", False),
    ],
)
def test_hashes_are_noticed_in_an_included_file(tmp_path, included, has_hashes):
    (tmp_path / "base.txt").write_text(included)
    (file := tmp_path / "requirements.txt").write_text("-r base.txt\nhumanize\n")

    assert inputs_of(tmp_path / "packages", "--requirement", file).has_hashes is has_hashes
