"""Adds the `tq` package to a build, from the repository or from an unpacked source distribution."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE_FILES = (
    "**/*.py",
    "py.typed",
    "proto/*.proto",
    "proto/*.pyi",
    "admin/deployment/templates/*",
    "broker/api/dashboard/**/*.html",
    "broker/api/dashboard/**/*.css",
    "broker/api/dashboard/**/*.js",
    "broker/api/dashboard/**/*.svg",
)
"""The files of the full distribution, so that installing one over the other never mixes two releases."""


class SourceHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        project = Path(self.root)
        source = project if (project / "PKG-INFO").exists() else project.parents[1]
        if version == "editable":
            # The repository's root on `sys.path` would also expose its `tests` and `examples`.
            link = project / "build" / "editable" / "tq"
            link.parent.mkdir(parents=True, exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(source / "tq", target_is_directory=True)
            return
        for pattern in PACKAGE_FILES:
            for path in (source / "tq").glob(pattern):
                build_data["force_include"][str(path)] = path.relative_to(source).as_posix()
