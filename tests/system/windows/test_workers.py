"""Workers stop on Ctrl-C, are supervised, and keep their leases."""

import pytest

from tests.support.waiting import wait_until

PATIENT = ("--concurrency", "1", "--graceful-shutdown-timeout", "300")


@pytest.mark.parametrize("processes", ["1", "2"])
def test_ctrl_c_lets_a_running_task_finish(jobs, processes, tmp_path):
    with jobs.start_worker("--processes", processes, *PATIENT) as worker:
        worker.wait_for_events("ready", int(processes))
        task_id = jobs.send("wait_process", directory=str(tmp_path))
        wait_until((tmp_path / "started").exists, what=worker.log_tail)

        worker.press_ctrl_c()
        worker.wait_for_events("draining", int(processes))
        (tmp_path / "go").touch()

        assert worker.wait() == 0, worker.log_tail()
    task = jobs.client.get_task(task_id)
    assert (task.status, len(task.attempts)) == ("completed", 1)
    assert "Traceback" not in worker.log_path.read_text()


def test_a_crashed_worker_is_replaced_and_a_second_ctrl_c_requeues_a_task(jobs, tmp_path):
    with jobs.start_worker("--max-tasks", "100", *PATIENT) as worker:
        jobs.send("crash_thread")
        assert "in crash" in worker.wait_for_event("worker_died")["exception"]

        task_id = jobs.send("wait_async", directory=str(tmp_path))
        wait_until((tmp_path / "started").exists, what=worker.log_tail)

        worker.press_ctrl_c()
        worker.wait_for_event("draining")
        worker.press_ctrl_c()

        assert worker.wait() == 0, worker.log_tail()
    assert jobs.client.get_task(task_id).status == "pending"


def test_a_task_that_holds_the_gil_keeps_its_lease(jobs):
    """The heartbeats are far apart, because the lease keeper imports the client slowly under Wine."""
    with jobs.start_worker("--heartbeat-interval", "20", *PATIENT) as worker:
        assert jobs.call("hold_gil_thread", seconds=45) == 1
        assert "GIL" in worker.wait_for_event("worker_stalled")["message"]


def test_an_application_can_choose_the_selector_loop(jobs):
    with jobs.start_worker(*PATIENT) as worker:
        assert "Selector" in jobs.call("selector_loop")
        assert jobs.call("echo_process", text="hi") == ["win32", "hi"]

    assert worker.wait() == 0
