"""A large group's result on three broker processes whose leader is killed between two pages."""

from contextlib import ExitStack

import msgpack

from lab.processes import start_worker
from tests.support.brokers import start_cluster
from tests.support.waiting import DEADLINE_S
from tq import App, group
from tq.client.sync.results import result_pages
from tq.workflows.results import reference_in

JOBS = """
from tq import App
app = App()

@app.task(name="page")
def page(number): return bytes([number]) * 500_000

@app.task(name="merge", kind="process", max_retries=0)
def merge(pages): return [each[0] for each in pages]
"""


def test_readers_go_on_under_the_next_leader(tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        app = App(brokers.addresses)
        stack.callback(app.close)
        stack.enter_context(start_worker(tmp_path, brokers.addresses, "jobs:app", python_path=tmp_path))
        page, merge = app.task(lambda number: b"", name="page"), app.task(lambda pages: [], name="merge")
        pages = group(page.s(number) for number in range(20)).options(task_id=(group_id := app.new_id()))
        handle = (pages | merge.options(delay="1h").s()).send()
        (ended,) = app.client.wait_for_tasks([group_id], DEADLINE_S)
        reading = result_pages(app.client, reference_in(ended.result))
        first = next(reading)

        brokers.kill(brokers.wait_for_leader())

        assert [each[0] for each in msgpack.unpackb(b"".join([first, *reading]))] == list(range(20))
        app.client.run_now(app.client.list_tasks(task_type="merge").tasks[0].task_id)
        assert handle.result(DEADLINE_S) == list(range(20))
