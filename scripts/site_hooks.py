"""MkDocs hooks that add the pages outside `docs/` to the site, such as the changelog and the design notes.

`nav` names such a page by its path in the repository. Links are written to work in the repository, and are
translated here. A link to a file that is not on the site, such as a module, becomes plain text.
"""

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parent.parent
RELATIVE_LINK = re.compile(r"\[(?P<text>[^\]]*)\]\((?P<path>[\w./-]+)(?P<anchor>#[\w-]+)?\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    for path in paths_in(config.nav):
        if files.get_file_from_path(path) is None:
            files.append(File.generated(config, path, abs_src_path=str(ROOT / path)))
    return files


def on_page_markdown(markdown: str, page: Page, files: Files, **_: object) -> str:
    source = Path(page.file.abs_src_path or "").resolve().relative_to(ROOT)

    def on_site(link: re.Match[str]) -> str:
        in_repository = posixpath.normpath(source.parent / link["path"])
        target = in_repository.removeprefix("docs/")
        if files.get_file_from_path(target) is None and (ROOT / in_repository).exists():
            return link["text"]
        path = posixpath.relpath(target, posixpath.dirname(page.file.src_uri) or ".")
        return f"[{link['text']}]({path}{link['anchor'] or ''})"

    return RELATIVE_LINK.sub(on_site, markdown)


def paths_in(nav: Any) -> Iterator[str]:
    if isinstance(nav, str):
        yield nav
    else:
        for entry in nav.values() if isinstance(nav, dict) else nav:
            yield from paths_in(entry)
