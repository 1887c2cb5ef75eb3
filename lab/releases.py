"""Lets this tree's benchmarks and test programs run on the package of an earlier release."""

from pathlib import Path

MOVED = {
    **{
        f"model/{name}": f"tq.{name}"
        for name in ("ids", "limits", "parameters", "parsing", "payloads", "task")
    },
    "app/tasks/function": "tq.app.task_function",
}
"""The modules that those programs import, with the names that they had up to 0.9.0."""


def add_present_paths(package: Path) -> None:
    """Give each module of an extracted `tq` its present name too."""
    for present, earlier in MOVED.items():
        path = package / f"{present}.py"
        if (package.parent / f"{earlier.replace('.', '/')}.py").exists() and not path.exists():
            path.parent.mkdir(exist_ok=True)
            path.write_text(f"import sys, {earlier}\n\nsys.modules[__name__] = {earlier}\n")
