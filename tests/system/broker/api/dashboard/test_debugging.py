"""A task's stack and logs on its page."""

from lab.processes import start_worker
from tests.support.waiting import wait_until

JOBS = """
import logging, threading
from tq import App
app = App()

def wait_for_stock():
    threading.Event().wait()

@app.task(queue="debugging")
def reserve(in_stock=False):
    if in_stock:
        return
    logging.getLogger("shop").warning("<img src=x onerror='window.hacked=1'> \\x1b[31m")
    open(__file__ + ".started", "w").close()
    wait_for_stock()
"""


def test_a_stuck_task_shows_its_stack_and_once_cancelled_its_logs(tab, site, tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    task_id = site.client.submit_task("jobs.reserve", b"{}", queue="debugging")
    with start_worker(tmp_path, site.address, "jobs:app", python_path=tmp_path):
        wait_until((tmp_path / "jobs.py.started").exists, what="the task did not start")
        tab.open(f"/tasks/{task_id}", "task")
        tab.find("show-stack").click()
        assert "in reserve" in tab.find("stack").inner_text()

        site.client.cancel_task(task_id, force=True)
        assert "shop: <img src=x onerror='window.hacked=1'> \\u{1b}[31m" in tab.find("logs").inner_text()
        assert tab.find("show-stack").count() == 0


def test_a_type_is_profiled_from_its_row_in_timings(tab, site, tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    site.client.submit_task("jobs.reserve", b'{"in_stock": true}', queue="debugging")
    running = site.client.submit_task("jobs.reserve", b"{}", queue="debugging", timeout=300)
    with start_worker(tmp_path, site.address, "jobs:app", python_path=tmp_path):
        wait_until(lambda: any(each.task_type == "jobs.reserve" for each in site.client.timings().types))
        wait_until((tmp_path / "jobs.py.started").exists, what="the task did not start")
        tab.open("/timings", "timings")
        tab.page.get_by_label("Profile jobs.reserve").click()
        tab.page.get_by_text("threading.Event().wait()").wait_for(timeout=30_000)
        site.client.cancel_task(running, force=True)
