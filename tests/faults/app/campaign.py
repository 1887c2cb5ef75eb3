"""Inject faults while customers use the application, let it finish, and judge it."""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from sqlalchemy import select
from sqlalchemy.orm import Session

from examples.document_pipeline.database import Digest, Document
from examples.document_pipeline.tasks import digest
from lab.processes import ProcessFailed, wait_until
from tests.faults.app.customers import Customers
from tests.faults.app.deployment import Deployment
from tests.faults.app.faults import DRAIN_SECONDS_MAX, FAULTS, pause
from tests.faults.app.judge import DIGEST_INTERVAL, History, count_evidence, find_violations
from tests.faults.app.releases import AUDITS

OVERTIME_SECONDS_MAX = 300
"""How much longer a run may last to gather missing evidence, as on a slow machine."""
PROGRESS_SECONDS_MAX = 120
"""After each fault, the application must be analyzing pages again within this time."""
PROGRESS_ANALYSES = 20
FINISH_SECONDS_MAX = 240
DISK_MARGIN_SECONDS = 3_600
SCHEDULE = "frequent digest"


class Verdict(NamedTuple):
    """`evidence` counts the faults and what the application went through."""

    violations: list[str]
    evidence: dict[str, int]

    @property
    def missing(self) -> list[str]:
        return [name for name, times in self.evidence.items() if not times]


def run(
    directory: Path,
    seed: int,
    seconds: float,
    report: Callable[[str], None],
    *,
    replays_failures: bool = True,
) -> Verdict:
    """The seed fixes the faults and the customers' choices, but not the timing."""
    rng = random.Random(seed)
    with ExitStack() as stack:
        lifetime_s = int(seconds) + DISK_MARGIN_SECONDS
        deployment = Deployment(
            directory, stack, rng, lifetime_s=lifetime_s, replays_failures=replays_failures
        )
        customers = stack.enter_context(closing(Customers(deployment.url, rng)))
        campaign = _Campaign(deployment, customers, rng, report)
        problems = []
        try:
            campaign.inject_faults(seconds)
            campaign.finish()
        except ProcessFailed as error:
            problems.append(str(error))
        history = campaign.read_history()
        _save(history, directory)
        violations = [*problems, *customers.problems, *find_violations(history)]
        return Verdict(violations, campaign.evidence(history))


class _Campaign:
    def __init__(
        self, deployment: Deployment, customers: Customers, rng: random.Random, report: Callable[[str], None]
    ) -> None:
        self._deployment, self._customers, self._rng, self._report = deployment, customers, rng, report
        self._faults = Counter(dict.fromkeys(FAULTS, 0))
        schedule = deployment.operator.schedules.set(
            SCHEDULE, digest.s().to_template(), every=DIGEST_INTERVAL, missed="all"
        )
        self._first_digest_at: datetime = schedule.next_run_at

    def inject_faults(self, seconds: float) -> None:
        """Inject shuffled rounds of all faults until time is up and no evidence is missing."""
        end, names = time.monotonic() + seconds, []
        while True:
            self._wait_for_progress()
            if (now := time.monotonic()) >= end + OVERTIME_SECONDS_MAX:
                return
            if now >= end and all(self.evidence(self.read_history()).values()):
                return
            names = names or self._rng.sample(list(FAULTS), len(FAULTS))
            self._report(name := names.pop())
            FAULTS[name](self._deployment, self._rng)
            self._faults[name] += 1

    def finish(self) -> None:
        """Wait until nothing can change the ledger or the database. tq's counts only say when to judge."""
        self._report("no more faults; waiting for the last documents")
        operator = self._deployment.operator
        self._customers.leave()
        operator.schedules.delete(SCHEDULE)

        def count_unfinished() -> int:
            queues = operator.stats().queues
            return sum(q.pending + q.in_progress + q.scheduled + q.blocked + q.retrying for q in queues)

        wait_until(
            lambda: self._customers.have_left and not count_unfinished(),
            FINISH_SECONDS_MAX,
            what=lambda: f"not every run has ended; {count_unfinished()} tasks are unfinished",
            every=0.5,
        )
        self._check_programs()
        for worker in self._deployment.workers:
            worker.stop(DRAIN_SECONDS_MAX)

    def read_history(self) -> History:
        with Session(self._deployment.engine) as session:
            return History(
                documents={document.id: document for document in session.scalars(select(Document))},
                digests=set(session.scalars(select(Digest.due_at))),
                audited=list(session.scalars(select(AUDITS.c.status))),
                first_digest_at=self._first_digest_at,
                # These come last, so that they have everything that the database refers to.
                ledger=list(self._deployment.vendor.ledger),
                orders=list(self._customers.orders),
            )

    def evidence(self, history: History) -> dict[str, int]:
        return {**self._faults, **count_evidence(history)}

    def _wait_for_progress(self) -> None:
        """This also keeps one task from meeting three crashes in a row, which would dead-letter it."""
        ledger = self._deployment.vendor.ledger
        start = len(ledger)

        def has_progressed() -> bool:
            self._check_programs()
            return sum(entry.outcome == "analyzed" for entry in ledger[start:]) >= PROGRESS_ANALYSES

        wait_until(
            has_progressed, PROGRESS_SECONDS_MAX, what=lambda: "the application has stalled", every=0.1
        )
        pause(self._rng, 0, 2)

    def _check_programs(self) -> None:
        if exits := self._deployment.find_exits():
            raise ProcessFailed("\n".join(exits))


def _save(history: History, directory: Path) -> None:
    """Keep what the judge saw next to the logs, since the vendor and the database end with the run."""
    columns = Document.__table__.columns.keys()
    tables = {
        "orders": map(asdict, history.orders),
        "ledger": map(asdict, history.ledger),
        "documents": ({name: getattr(row, name) for name in columns} for row in history.documents.values()),
    }
    for name, rows in tables.items():
        (directory / f"{name}.jsonl").write_text("".join(f"{json.dumps(row, default=str)}\n" for row in rows))
