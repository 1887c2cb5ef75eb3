"""The pipeline's tasks: `tq-worker examples.document_pipeline.tasks:app --dev`.

A document is a text file whose pages are separated by form feeds, as `pdftotext` writes them.
"""

import re
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel, ValidationError

import tq

app = tq.App()

KEYWORDS_PER_PAGE = 3


@dataclass
class Page:
    number: int
    keywords: list[str]


class Review(BaseModel):
    is_approved: bool
    reviewer: str


@app.task(name="documents.process")
def process(document: Path) -> str:
    """Runs again from the top after each wait. Every effect is in a step, so none is repeated."""
    ctx = tq.current()
    pages = ctx.step("count pages", lambda: len(read_pages(document)))
    analyses = tq.group(analyze.s(document, number) for number in range(1, pages + 1))
    index = ctx.call("index", analyses | build_index.s())
    draft = ctx.step("write draft", write_draft, document, index)
    try:
        review = wait_for_review()
    except TimeoutError:
        ctx.step("discard", draft.unlink, missing_ok=True)
        return "not reviewed in time"
    if not review.is_approved:
        ctx.step("discard", draft.unlink, missing_ok=True)
        return f"rejected by {review.reviewer}"
    published = ctx.step("publish", publish, draft)
    return f"published as {published.name}"


@app.task(name="documents.analyze", rate="5/s")
def analyze(document: Path, number: int) -> Page:
    """Counts words where a real pipeline would call a metered service. The rate holds across all workers."""
    words = Counter(re.findall(r"[a-z]{5,}", read_pages(document)[number - 1].lower()))
    return Page(number, [word for word, _ in words.most_common(KEYWORDS_PER_PAGE)])


@app.task(name="documents.build_index")
def build_index(pages: list[Page]) -> dict[str, list[int]]:
    index = defaultdict(list)
    for page in pages:
        for keyword in page.keywords:
            index[keyword].append(page.number)
    return dict(sorted(index.items()))


def wait_for_review() -> Review:
    """A signal from the dashboard, REST or tq-admin is plain JSON, and a wrong one stays saved."""
    ctx = tq.current()
    while True:
        with suppress(ValidationError):
            return Review.model_validate(ctx.wait_for_signal("review", timeout="3d"))


def read_pages(document: Path) -> list[str]:
    return document.read_text().removesuffix("\f").split("\f")


def write_draft(document: Path, index: dict[str, list[int]]) -> Path:
    draft = document.with_suffix(".draft")
    draft.write_text("".join(f"{word}: {', '.join(map(str, pages))}\n" for word, pages in index.items()))
    return draft


def publish(draft: Path) -> Path:
    """Idempotent, because a worker can die between a step's effect and the saving of its result."""
    published = draft.with_suffix(".index")
    if draft.exists():
        draft.replace(published)
    return published
