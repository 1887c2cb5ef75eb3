"""Records a release: `python -m tests.integration.compatibility.record data` or `surface`.

Run it only for a release, never to make a test pass. `data` records the tree before it is released, and needs
`unshare`, because RocksDB writes the host name into its table files. `surface` runs on the code of the last
release, and needs `make typescript`.
"""

import asyncio
import inspect
import pkgutil
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.integration.compatibility import recordings, rows, surface
from tests.integration.compatibility.recordings import Description
from tests.support.paths import ROOT
from tests.support.release import LAST_RELEASE, RELEASES, Release, build_typescript, extract_release
from tq.version import VERSION

ANONYMOUS = ("unshare", "--map-root-user", "--uts", "sh", "-c", 'hostname localhost && exec "$@"', "sh")
WHOLE_PACKAGES = ("tq.messages", "tq.integrations.rustq")
"""The manual names their exports without a path."""
WHOLE_PARTS = ("messages", "entry_points", "routes", "grpc")
"""The protocol page, the OpenAPI document and the `.proto` files show all of these, or logs store them."""


def read_manual(release: Path) -> dict[Path, str]:
    """The pages for users, without those on earlier releases and on tq's own development."""
    pages = [release / "README.md", *release.glob("docs/**/*.md")]
    return {page: page.read_text() for page in pages if page.parent.name not in ("upgrades", "project")}


def shown_in(text: str, description: Description, but: Sequence[str] = ()) -> Description:
    """Keep the names and facts whose last word is in the text. but: members to leave out."""
    words = {*re.findall(r"[\w-]+", text), *re.findall(r"\w+", text), *surface.SPECIAL_METHODS}

    def is_shown(name: str) -> bool:
        last = re.split(r"[.:/]", name)[-1]
        if last in but and not re.fullmatch(r"(\d+:)?\w+", name):  # a parameter may have the same name
            return False
        return last in words or f"{last}_total" in words

    return {name: set(filter(is_shown, facts)) for name, facts in description.items() if is_shown(name)}


def import_paths(page: str) -> list[str]:
    """The dotted names on a page that may lead to an object of tq."""
    paths = re.findall(r"\btq(?:\.\w+)+", page)
    for module, names in re.findall(r"from (tq[\w.]*) import ([\w, ]+)", page):
        for name in (each.split()[0] for each in names.split(",")):
            paths += [f"{module}.{each}" for each in (name, *re.findall(r"\bonce\.\w+", page))]
    for package in set(paths) & set(WHOLE_PACKAGES):
        paths += [f"{package}.{name}" for name in pkgutil.resolve_name(package).__all__]
    return paths


def documented_python(manual: dict[Path, str]) -> Description:
    reference, described = surface.api_page(), {}
    for text in manual.values():
        paths = set(import_paths(text)) - set(reference["ENTRIES"])
        described = merged(described, shown_in(text, surface.of_python(paths)))
    classes = {
        name: each for name in reference["ENTRIES"] if inspect.isclass(each := reference["resolve"](name))
    }
    present = surface.of_python(reference["ENTRIES"])
    for name in reference["ENTRIES"]:
        # An entry leaves out what it shares with another: a base class, or the blocking client.
        bases = [
            other for other, base in classes.items() if base in getattr(classes.get(name), "__mro__", ())
        ]
        twins = ["tq.Client"] if name in reference["SUMMARIES"] and "Client" in name else []
        text = " ".join(
            block for each in (name, *bases, *twins) for block in (each, *reference["entry"](each))
        )
        own = {path: facts for path, facts in present.items() if path.partition(":")[0] == name}
        if "." not in name:  # only tq calls its constructor
            own[name] = {fact for fact in own[name] if fact[0] == "."}
        hidden = [
            each for base in bases for each in reference["INTERNAL"].get(base.split(".")[-1], "").split()
        ]
        described = merged(described, shown_in(text, own, but=hidden))
    return described


def merged(first: Description, second: Description) -> Description:
    return {name: first.get(name, set()) | second.get(name, set()) for name in {*first, *second}}


def record_surface() -> None:
    manual = read_manual(Path.cwd())
    text = " ".join(manual.values())
    parts = {name: describe() for name, describe in surface.PARTS.items()}
    parts = {name: each if name in WHOLE_PARTS else shown_in(text, each) for name, each in parts.items()}
    parts["python"] = documented_python(manual)
    node_pages = " ".join(each for page, each in manual.items() if page.name.startswith("typescript"))
    exports = surface.of_typescript(build_typescript(Path.cwd(), LAST_RELEASE))
    parts["typescript"] = {name: shown_in(node_pages, {"App": each})["App"] for name, each in exports.items()}
    names = {f"{part}:{name}": facts for part, each in parts.items() for name, facts in each.items()}
    recordings.save(LAST_RELEASE, "surface", names)


def record_data() -> None:
    # It imports modules that the last release may lack.
    from tests.integration.compatibility.stored_state import DIRECTORIES, write_directories

    recordings.directory_of(VERSION).mkdir(exist_ok=True)
    recordings.save(VERSION, "rows", {kind: set() for kind in rows.declared_kinds()})
    asyncio.run(write_directories())
    # RocksDB's info logs are left out because they contain absolute paths.
    options = ["--exclude=LOG*", "--exclude=LOCK", "--sparse", "--sort=name", "--numeric-owner", "--mtime=@0"]
    archive = recordings.directory_of(VERSION) / "directories.tar.xz"
    subprocess.run(["tar", *options, "-cJf", archive, *DIRECTORIES], check=True)


def main(arguments: list[str]) -> int | str:
    if arguments not in (["data"], ["surface"]):
        return __doc__
    if arguments == ["data"] and VERSION in RELEASES:
        return f"{VERSION} is released, so its data must stay as it is; raise tq/version.py first"
    program = ["-B", "-c", f"from {__spec__.name} import *; record_{arguments[0]}()"]
    with TemporaryDirectory() as directory:
        release, prefix = Release(Path(directory)), ()
        if arguments == ["data"]:
            prefix = ANONYMOUS
            for package in ("tq", "lab"):  # so that stored tracebacks do not name this checkout
                (release.path / package).symlink_to(ROOT / package)
        else:
            extract_release(release.path, LAST_RELEASE, ("tq", "lab", "scripts", "docs", "README.md"))
        (release.path / "tests").symlink_to(ROOT / "tests")
        return subprocess.call([*prefix, *release.python, *program], cwd=directory)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
