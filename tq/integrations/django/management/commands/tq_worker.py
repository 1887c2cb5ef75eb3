"""`manage.py tq_worker`: `tq-worker` for the project's App."""

import os
import site
import sys
from argparse import ArgumentParser
from pathlib import Path
from typing import Any

from django.core.management.base import BaseCommand

from tq.integrations.django.project import SHARED_APP_PATH, app_path, local_broker_address
from tq.worker.main import main, should_start_init


class Command(BaseCommand):
    help = "Run the project's tasks. Takes the arguments of tq-worker; see `tq_worker --help`."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("args", nargs="*", metavar="ARGUMENT", help="Passed to tq-worker.")

    def run_from_argv(self, argv: list[str]) -> None:
        """Keep Django's own options and leave the rest, including --help, to tq-worker."""
        parser = ArgumentParser(add_help=False, allow_abbrev=False)
        parser.add_argument("--settings")  # manage.py has already applied these two
        parser.add_argument("--pythonpath")
        parser.add_argument("--skip-checks", action="store_true")
        own, rest = parser.parse_known_args(argv[2:])
        super().run_from_argv([*argv[:2], *(["--skip-checks"] if own.skip_checks else []), "--", *rest])

    def handle(self, *args: str, **options: Any) -> None:
        os.environ.setdefault("TQ_APP", app_path())
        if (
            "--dev" in args
            and os.environ["TQ_APP"] == SHARED_APP_PATH
            and (address := local_broker_address())
        ):
            os.environ.setdefault("TQ_BROKER_ADDR", address)  # the broker starts before any App is loaded
        # Child processes do not start through manage.py, which put the project on the path.
        os.environ["PYTHONPATH"] = os.pathsep.join(_project_paths())
        if should_start_init():
            args = ("--init", *args)
        if exit_code := main(args):
            sys.exit(exit_code)


def _project_paths() -> list[str]:
    """Return PYTHONPATH and the other entries of `sys.path` that a new interpreter would not have."""
    standard = (sys.prefix, sys.base_prefix, site.getuserbase())
    paths = (Path(entry).absolute() for entry in sys.path)
    added = [str(path) for path in paths if not any(_is_library(path, prefix) for prefix in standard)]
    return list(dict.fromkeys(filter(None, [*added, *os.environ.get("PYTHONPATH", "").split(os.pathsep)])))


def _is_library(path: Path, prefix: str) -> bool:
    return path.is_relative_to(Path(prefix, sys.platlibdir)) or path.is_relative_to(Path(prefix, "lib"))
