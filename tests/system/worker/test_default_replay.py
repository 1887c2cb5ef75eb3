"""Tasks that the last release began under its defaults meet this tree's."""

import subprocess
import sys
from contextlib import ExitStack, closing

import tq
from lab.processes import TCP_ONLY, Process, broker_address
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.release import LAST_RELEASE, extract_release
from tests.support.waiting import DEADLINE_S, wait_until

SOURCE = """
import os
from uuid import uuid4
import tq

app = tq.App()

def note(*what):
    with open("effects", "a") as effects:
        print(what[0], file=effects)

@app.task(name="mail")
def mail(name):
    note(f"{name} mailed")

@app.task(name="healthy")
def healthy(turns):
    ctx = tq.current()
    for turn in range(turns):
        ctx.step("rows", note, f"rows {turn}", [*range(500)])
        ctx.step("fence", note, f"fence {turn}", ctx.token)
        ctx.send("mail", mail.s(turn))
        ctx.wait_for_signal("go")
    mail.send("last")

@app.task(name="early")
def early():
    if not os.path.exists("paid"):
        tq.current().step("charge", lambda: open("paid", "w").close())
        tq.current().wait_for_signal("go")

@app.task(name="random")
def random():
    tq.current().step("create", len, uuid4().hex)
    tq.current().wait_for_signal("go")

@app.task(name="welcome")
def welcome():
    mail.send("welcome")
    tq.current().wait_for_signal("go")
"""
FAULTY = ("early", "random", "welcome")
TURNS = 4


def test_the_check_finds_what_is_parked_and_a_healthy_task_ends_on_either_release(tmp_path):
    release = extract_release(tmp_path / "release", LAST_RELEASE)
    (tmp_path / "shop.py").write_text(SOURCE)
    new = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tq.worker.main")
    with ExitStack() as stack:
        broker = start_broker(tmp_path, *TCP_ONLY, command=release.command("tq.broker"))
        address = broker_address(stack.enter_context(broker))
        app = stack.enter_context(closing(tq.App(address)))
        arguments = ("shop:app", "--broker-addr", address)

        def worker(command):
            return Process((*command, *arguments), log_path=tmp_path / "worker.log", directory=tmp_path)

        def effects():
            return (tmp_path / "effects").read_text().splitlines()

        healthy = app.task(name="healthy")(lambda turns: None).send(TURNS)
        faulty = [app.task(name=name)(lambda: None).send() for name in FAULTY]
        with worker(release.command("tq.worker.main")):
            wait_until(lambda: {each.status() for each in (healthy, *faulty)} == {"blocked"})
            wait_until(lambda: {"0 mailed", "welcome mailed"} <= set(effects()))

        def check_replay(*arguments):
            command = (*new, *arguments, "--check-replay")
            return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S)

        (tmp_path / "mail.py").write_text(f"import celery\napp = celery.Celery(broker='tq://{address}')")
        check = check_replay("mail:app")  # its worker does not serve the queue of these tasks
        assert check.returncode == 0, check.stdout + check.stderr
        check = check_replay(*arguments)
        assert check.returncode == 1 and "healthy: 1 fit" in check.stdout, check.stdout + check.stderr
        assert all(f"{name}: 1 of 1 would be parked" in check.stdout for name in FAULTY)

        for turn, command in enumerate((new, release.command("tq.worker.main")), 1):
            with worker(command):
                healthy.signal("go")
                wait_until(lambda turn=turn: f"{turn} mailed" in effects() and healthy.status() == "blocked")
        with worker(new):
            for each in faulty:
                each.signal("go")
            wait_until(lambda: all(each.info().state_reason.startswith("parked:") for each in faulty))
            for each in faulty:
                each.cancel(force=True)
            with worker(release.command("tq.worker.main")):
                for _ in range(2):
                    healthy.signal("go")
                healthy.result(DEADLINE_S)
                wait_until(lambda: {"3 mailed", "last mailed"} <= set(effects()))

    assert len(effects()) == len(set(effects())) == 3 * TURNS + 2
