"""Run the examples of the how-to pages on batches, streams, debugging and large values as printed."""

import re
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

import tq
from tests.static.sources import ROOT


@dataclass
class Doc:
    tenant: str
    text: str


@dataclass
class Row:
    number: int


class IndexingError(Exception):
    pass


def block_with(page, text, language="python"):
    blocks = re.findall(rf"(?s)```{language}\n(.*?)```", (ROOT / f"docs/how-to/{page}.md").read_text())
    (block,) = (each for each in blocks if text in each)
    return block


@pytest.fixture
def run(tq_app, app):
    """Return a function that runs an example, with the names that it leaves to the reader."""

    def run(block, **given):
        names = {"__name__": __name__, "app": app, "tq": tq, "Doc": Doc, "Row": Row, **given}
        exec(block, names)  # noqa: S102
        return SimpleNamespace(**names)

    return run


def test_each_item_of_a_batch_gets_its_own_result_or_error(tq_app, run):
    def bulk_index(docs):
        return [SimpleNamespace(ok=bool(doc.text), id=doc.text, reason="empty") for doc in docs]

    search = SimpleNamespace(get=lambda: SimpleNamespace(bulk_index=bulk_index))
    page = run(
        block_with("batches", "bulk_index"), search=search, IndexingError=IndexingError, doc=Doc("a", "one")
    )

    assert page.handle.result() == "one"
    with pytest.raises(tq.TaskFailed, match="empty"):
        tq_app.finish(page.index.send(Doc("a", "")))


def test_a_split_batch_fails_only_its_bad_item(tq_app, run):
    def write(rows):
        assert Row(0) not in rows

    page = run(block_with("batches", "split=True").replace("...", "write(rows)"), write=write)
    handles = [page.insert.send(Row(number)) for number in range(3)]
    tq_app.drain()

    assert [handle.status() for handle in handles] == ["dead_letter", "completed", "completed"]


def test_a_tenants_backlog_runs_in_batches_of_its_limit(tq_app, run):
    sizes = []
    block = block_with("batches", "Concurrency(").replace("...", "sizes.append(len(docs))")
    page = run(block, sizes=sizes, Concurrency=tq.Concurrency)
    for number in range(25):
        page.index.send(Doc("acme", str(number)))
    tq_app.drain()

    assert sizes == [10, 10, 5]


def test_a_reader_prints_the_emitted_tokens(tq_app, run, capsys):
    async def stream(question):
        for token in ("be", "cause"):
            yield token

    task, reader = block_with("streams", "model.stream").split("\n\n\n")
    handle = run(task, model=SimpleNamespace(stream=stream)).answer.send("why?")
    tq_app.drain()
    capsys.readouterr()
    run(reader, answer=SimpleNamespace(send=lambda _: handle))

    assert capsys.readouterr().out == "because"


def test_a_retried_stream_reads_as_printed_and_can_be_resumed(tq_app, run):
    failures = [ConnectionError()]

    def publish():
        if failures:
            raise failures.pop()

    handle = run(block_with("streams", "def report"), publish=publish).report.send()
    tq_app.finish(handle)
    shown = []
    resumed = run(block_with("streams", "after=received"), handle=handle, received=4, show=shown.append)

    assert f"{list(handle.stream())}\n" == block_with("streams", "Restarted(", "text")
    assert run(block_with("streams", 'text = ""'), handle=handle).text == "startedresumeddone"
    assert (shown, resumed.received) == (["resumed", "done"], 6)


def test_a_parents_stream_includes_its_childs_values(tq_app, app, run):
    @app.task
    def complete(prompt: str) -> str:
        tq.current().emit(prompt)
        return "done"

    @app.task
    def parent() -> str:
        return run(
            block_with("streams", "stream=True"), ctx=tq.current(), complete=complete, prompt="hi"
        ).answer

    handle = parent.send()

    assert tq_app.finish(handle) == "done"
    assert list(handle.stream()) == ["hi"]


def test_progress_is_printed_from_the_handle(tq_app, app, run, capsys):
    report, read = block_with("streams", "handle.progress()").split("\n\n")

    @app.task(max_retries=0)
    def export() -> None:
        run(report)
        raise ConnectionError

    handle = export.send()
    tq_app.drain()
    capsys.readouterr()
    run(read, handle=handle)

    assert capsys.readouterr().out == "40% page 4 of 10\n"


def test_the_attempts_of_a_failed_task_are_listed(tq_app, app, run, capsys):
    @app.task(max_retries=1)
    def fail() -> None:
        raise ConnectionError

    handle = fail.send()
    tq_app.run_for("1h")
    capsys.readouterr()
    run(block_with("debugging", "attempt.logs"), client=tq_app.client, task_id=handle.id)

    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["1", "2"]


def test_a_large_argument_goes_through_the_store(tq_app, run, tmp_path):
    block = block_with("large-values", "transcribe").replace("s3://bucket/tq", (tmp_path / "store").as_uri())
    run(block.replace("...", "return str(len(audio))"), recording=bytes(1_000_000))
    (sent,) = tq_app.drain(raise_on_failure=True)

    assert sent.result == "1000000"
    assert max(path.stat().st_size for path in (tmp_path / "store").rglob("*")) >= 1_000_000
