"""Counts what an operator's commands cost the application, from the reports of its senders and tasks."""

import json
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from lab.processes import Process
from tests.support.waiting import wait_until

APPLICATION = Path(__file__).with_name("application")


@dataclass
class Cost:
    """The reports of failed sends, why tasks did not complete, and the first starts that were repeated."""

    failed: list = field(default_factory=list)
    lost: list = field(default_factory=list)
    repeated: list = field(default_factory=list)


NOTHING = Cost()


class Ledger:
    """`audit` takes task ids, one a line, and returns a line for each that does not complete."""

    def __init__(self, log_path, audit):
        self._log_path = log_path
        self._audit = audit
        self._audited = set()

    def reports(self, *events, since=0):
        lines = self._log_path.read_text().splitlines(keepends=True)
        found = (json.loads(line) for line in lines if line.endswith("\n"))
        return [each for each in found if each["event"] in events and each["at"] >= since]

    def await_start(self, since, is_wanted=bool):
        def find():
            return next(filter(is_wanted, self.reports("start", since=since)), None)

        return wait_until(find, what="the start of a task", every=0.1)

    @contextmanager
    def counting(self, what, *, senders=1):
        """Yield a Cost, and fill it once every task that was sent during the block has had time to complete.

        senders: how many machines send.
        """
        cost = Cost(lost=self._complete_tasks(senders))  # an earlier fault must not repeat one in this block
        began = time.time()
        self.await_start(began)
        yield cost
        ended = time.time()
        cost.lost += self._complete_tasks(senders)
        sends = [each for each in self.reports("sent", "failed", since=began) if each["began"] <= ended]
        cost.failed = [each for each in sends if each["event"] == "failed"]
        cost.repeated = self._repeated(began)
        longest_s = max(each["at"] - each["began"] for each in sends if each["way"] == "sdk")
        print(
            f"{what}: {ended - began:.0f} s, {len(sends)} sends, {len(cost.failed)} failed, "
            f"{len(cost.lost)} lost, {len(cost.repeated)} second starts; "
            f"the SDK's longest send took {longest_s:.1f} s"
        )

    def forget_sends(self):
        """Leave the tasks that have been sent so far out of every audit, since their brokers are gone."""
        self._audited.update(each["id"] for each in self.reports("sent"))

    def _complete_tasks(self, senders):
        """Wait for the tasks that have been sent so far, and return why some did not complete."""
        self._await_sends(time.time(), senders)
        keys = {each["id"]: each["key"] for each in self.reports("sent") if each["id"] not in self._audited}
        self._audited.update(keys)
        incomplete = self._audit("\n".join(keys)).splitlines()
        ended = {each["key"] for each in self.reports("end")}
        return incomplete or [f"{task_id} never ran" for task_id, key in keys.items() if key not in ended]

    def _await_sends(self, since, senders):
        """Wait until each sender has completed a later send in each way, and so no earlier one is open."""

        def have_sent():
            sent = self.reports("sent")
            fresh = {(each["on"], each["way"]) for each in sent if each["began"] >= since}
            return fresh and len(fresh) == senders * len({each["way"] for each in sent})

        wait_until(have_sent, what=lambda: f"sends; {self.reports('failed')[-3:]}", every=0.2)

    def _repeated(self, since):
        first_starts = {}
        repeated = []
        for start in self.reports("start"):
            first = first_starts.setdefault(start["key"], start)
            if first is not start and start["at"] >= since:
                repeated.append(first)
        return repeated


@contextmanager
def ledger(sandbox, audit):
    log_path = sandbox.directory / "reports.jsonl"
    witness = Process(
        sandbox.command(sys.executable, "-I", APPLICATION / "shop/witness.py"), log_path=log_path
    )
    try:
        yield Ledger(log_path, audit)
    finally:
        witness.kill()
