"""Inject faults while customers use the application, let it finish, and judge it."""

import json
import random
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import asdict
from datetime import datetime, timedelta
from itertools import count
from pathlib import Path
from typing import NamedTuple

from sqlalchemy import NullPool, create_engine, make_url, select, text
from sqlalchemy.orm import Session

from examples.document_pipeline.database import Analysis, Digest, Document, Sale
from examples.document_pipeline.tasks import digest
from lab.processes import ProcessFailed, wait_until
from lab.servers import PostgresServer
from tests.faults.app.agent import RESUMED, AgentUsers
from tests.faults.app.cluster import Access, Cluster
from tests.faults.app.customers import WORD_CHARS, Customers
from tests.faults.app.deployment import WORKERS, Deployment
from tests.faults.app.faults import DRAIN_SECONDS_MAX, FAULTS, pause
from tests.faults.app.judge import (
    DIGEST_INTERVAL,
    RETRIED,
    History,
    count_evidence,
    count_staging_evidence,
    find_violations,
)
from tests.faults.app.large_values import LargeValues
from tests.faults.app.releases import AUDITS
from tests.faults.app.restores import RESTORE, SURVIVED, Restores
from tests.faults.app.sales import check_sales
from tests.faults.app.sessions import SessionUsers

EXTRA_FAULTS_MAX = 24
"""For missing evidence. It is a count and not a time, so that a slow machine gets as many chances."""
PROGRESS_SECONDS_MAX = 120
"""After each fault, the application must be analyzing pages again within this time."""
PROGRESS_ANALYSES = 20
FINISH_SECONDS_MAX = 240
DISK_MARGIN_SECONDS = 3_600
SCHEDULE = "frequent digest"
STAGING_DIGEST_INTERVAL = timedelta(seconds=7)
"""Differs from production's, so that the digests show it if one schedule replaces the other."""
CAUSES = {
    "drafts that a newer release resumed": "release deployed",
    "pages repeated after a 429": "vendor overloaded",
    "analyses in staging while production was paused": "vendor overloaded",
    RESUMED: "all workers killed during a charge",
    RETRIED: "typo below a wait rolled back and retried",
    SURVIVED: RESTORE,
    "calls during an outage": "vendor down",
    "charges that were repeated with their key": "all workers killed during a charge",
}
"""The fault to inject when time is up and this evidence is missing."""
TESTERS = 2
"""The customers of staging."""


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
        cluster = Cluster(directory, stack, lifetime_s=int(seconds) + DISK_MARGIN_SECONDS)
        postgres = stack.enter_context(PostgresServer(fsync=False))

        def deploy(name: str, access: Access, workers: int) -> Deployment:
            url = _create_database(postgres, name)
            deployment = Deployment(
                directory / name,
                stack,
                rng,
                cluster,
                access,
                database_url=url,
                replays_failures=replays_failures,
            )
            deployment.add_workers(workers)
            return deployment

        live, copy = deploy("production", cluster.production, WORKERS), deploy("staging", cluster.staging, 1)
        customers = stack.enter_context(closing(Customers(live.url, live.operator, cluster.gates, rng)))
        testers = stack.enter_context(
            closing(Customers(copy.url, copy.operator, cluster.gates, rng, TESTERS, customers.orders))
        )
        sender = stack.enter_context(closing(live.make_app()))
        restores = Restores(cluster, (live, copy), sender)
        large_values = stack.enter_context(
            closing(LargeValues(sender, live.objects, cluster.gates.requests, random.Random(seed)))
        )
        production = _Environment(live, customers, DIGEST_INTERVAL)
        staging = _Environment(copy, testers, STAGING_DIGEST_INTERVAL)
        agents = stack.enter_context(closing(AgentUsers(live, cluster.production, rng)))
        sessions = stack.enter_context(
            closing(SessionUsers(sender, live.directory, cluster.gates.streams, random.Random(seed)))
        )
        campaign = _Campaign(production, staging, (agents, sessions), restores, rng, report)
        violations = []
        try:
            campaign.inject_faults(seconds)
            large_values.finish()
            campaign.finish()
        except ProcessFailed as error:
            violations.append(str(error))
        violations += [*production.judge(), *(f"in staging, {each}" for each in staging.judge())]
        violations += agents.judge() + sessions.judge() + restores.judge()
        words = {word for order in (*customers.orders, *testers.orders) for word in order.index}
        if readable := words & cluster.find_words(WORD_CHARS):
            violations.append(
                f"a node stores {len(readable)} keywords in plain text, such as {min(readable)}"
            )
        return Verdict(violations + large_values.judge(), campaign.evidence() | large_values.evidence())


def _create_database(postgres: PostgresServer, name: str) -> str:
    url = make_url(postgres.url).set(drivername="postgresql+psycopg")
    with create_engine(url, isolation_level="AUTOCOMMIT", poolclass=NullPool).connect() as connection:
        connection.exec_driver_sql(f"CREATE DATABASE {name}")
    return str(url.set(database=name))


class _Environment:
    """A deployment with its customers and a frequent digest."""

    def __init__(self, deployment: Deployment, customers: Customers, digest_interval: timedelta) -> None:
        self.deployment, self.customers, self._digest_interval = deployment, customers, digest_interval
        schedule = deployment.operator.schedules.set(
            SCHEDULE, digest.s().to_template(), every=digest_interval, missed="all"
        )
        self._first_digest_at: datetime = schedule.next_run_at

    def stop_new_work(self) -> None:
        self.customers.leave()
        self.deployment.operator.schedules.delete(SCHEDULE)

    def wait_until_idle(self) -> None:
        """Wait until nothing can change the ledger or the database. tq's counts only say when to judge."""
        name, count_unfinished = self.deployment.directory.name, self.deployment.count_unfinished
        wait_until(
            lambda: self.customers.have_left and not count_unfinished(),
            FINISH_SECONDS_MAX,
            what=lambda: f"not every run in {name} has ended; {count_unfinished()} tasks are unfinished",
            every=0.5,
        )

    def judge(self) -> list[str]:
        history = self.read_history()
        _save(history, self.deployment.directory)
        return [*self.customers.problems, *find_violations(history), *check_sales(history)]

    def read_history(self) -> History:
        with Session(self.deployment.engine) as session:
            return History(
                documents={document.id: document for document in session.scalars(select(Document))},
                analyses=list(session.scalars(select(Analysis))),
                sales=list(session.scalars(select(Sale))),
                batch_sizes=list(session.scalars(text("SELECT count(*) FROM analyses GROUP BY xmin::text"))),
                digests=set(session.scalars(select(Digest.due_at))),
                audited=list(session.scalars(select(AUDITS.c.status))),
                digest_interval=self._digest_interval,
                first_digest_at=self._first_digest_at,
                # These come last, so that they have everything that the database refers to.
                ledger=list(self.deployment.vendor.ledger),
                orders=list(self.customers.orders),
                retried=set(self.deployment.retried),
                lost=self.deployment.lost,
                workers_started=self.deployment.workers_started,
            )


class _Campaign:
    """The faults strike production and the cluster."""

    def __init__(
        self,
        production: _Environment,
        staging: _Environment,
        users: tuple[AgentUsers, SessionUsers],
        restores: Restores,
        rng: random.Random,
        report: Callable[[str], None],
    ) -> None:
        self._environments, self._users = (production, staging), users
        self._deployment, self._rng, self._report = production.deployment, rng, report
        self._restores, self._injectors = restores, FAULTS | {RESTORE: restores.inject}
        self._faults = Counter(dict.fromkeys(self._injectors, 0))

    def inject_faults(self, seconds: float) -> None:
        """Inject all faults in shuffled rounds, at least one, and then those whose evidence is missing."""
        end = time.monotonic() + seconds
        rounds = (name for _ in count() for name in self._rng.sample(list(self._faults), len(self._faults)))
        self._wait_for_progress()
        while time.monotonic() < end or not all(self._faults.values()):
            self._inject(next(rounds))
        for _ in range(EXTRA_FAULTS_MAX):
            if not (missing := Verdict([], self.evidence()).missing):
                return
            self._report(f"no evidence yet: {'; '.join(missing)}")
            causes = [CAUSES[each] for each in missing if each in CAUSES]
            self._inject(min(causes, key=self._faults.__getitem__) if causes else next(rounds))

    def finish(self) -> None:
        self._report("no more faults; waiting for the last documents")
        for environment in self._environments:
            environment.stop_new_work()
        for users in self._users:
            users.finish(FINISH_SECONDS_MAX)
        for environment in self._environments:
            environment.wait_until_idle()
        self._check_programs()
        for environment in self._environments:
            for worker in environment.deployment.workers:
                worker.stop(DRAIN_SECONDS_MAX)

    def evidence(self) -> dict[str, int]:
        production, staging = (each.read_history() for each in self._environments)
        found = {**self._faults, **count_evidence(production), **count_staging_evidence(production, staging)}
        for users in self._users:
            found |= users.count_evidence()
        return found | self._restores.evidence()

    def _inject(self, name: str) -> None:
        self._report(name)
        self._injectors[name](self._deployment, self._rng)
        self._faults[name] += 1
        self._wait_for_progress()

    def _wait_for_progress(self) -> None:
        """This also keeps one task from meeting three crashes in a row, which would park it."""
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
        if exits := {line for each in self._environments for line in each.deployment.find_exits()}:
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
