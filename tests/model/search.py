"""Tries a program with faults, deploys and bugs at each point, and shrinks one that violates a rule."""

import random
from collections import Counter
from typing import NamedTuple

from tests.model.bugs import EXCLUSIONS, FORMS, Bug, BuggyExecution, Candidate, judge_bug, plant
from tests.model.deploy_judge import is_excused, judge_case
from tests.model.execution import FAILOVER, FAULTS, Case, Execution
from tests.model.interpreter import IN_NEW_ROUND
from tests.model.judge import Violation
from tests.model.mutations import mutate
from tests.model.programs import CONCURRENT, describe, find, smaller
from tests.model.rollout import ABANDON, FORWARD, ROLLBACK, SIDE_BY_SIDE, Deploy

ORDERS = 3
"""How many timings a program with concurrent branches is run with."""
PLANS = (FORWARD, FORWARD, ROLLBACK, ROLLBACK, SIDE_BY_SIDE, SIDE_BY_SIDE, ABANDON)
POINTS_KEPT_MAX = 12
CHANGE_POINTS = 3
"""About how many points the old block of a `change` adds to a program."""
STRICT_SHARE = 0.6
LATE_DEPLOY_SHARE = 0.3
"""These sampled bugs are deployed while the task runs, so they can be above its saved steps."""
NEW_ROUND_WEIGHT = 4
"""Few programs continue as new, so a sample prefers that place if it can."""
CROWD_POINTS_MAX = 2
"""A program with a crowd has hundreds of points, and each execution of it is slow."""


class Finding(NamedTuple):
    case: Case
    violation: Violation

    def __str__(self):
        program, order, fault, point, is_strict, deploy, bug, _, warm_ms = self.case
        kind = "strict " * is_strict + ("blocking" if program.is_blocking else "async")
        event = deploy or (f"{fault} at point {point}" if fault else "no fault")
        if warm_ms:
            kind = f"{kind} (keep_warm {warm_ms} ms)" if warm_ms > 0 else f"{kind} (warm by default)"
        if bug:
            event = f"{event} of {bug}"
        return (
            f"{self.violation.rule}: {self.violation.text}\n"
            f"{kind} program, order {order}, {event}:\n"
            f"{describe(program.body, '  ')}"
        )


class Search:
    """faults_max: try only this many faults per program and order, and points per mutant; 0 for all.

    mutants: how many to deploy per program. With any, half of the faults also run under `strict`, and a
    sampling search pays for them: the first order gets no fault, and the others no execution without one.
    has_bugs: also plant bugs, `faults_max` per program or else one of each form at every position.
    planted: counts the bugs that were reached, by place and form.
    executions: counts them. excused: counts the uses of each excuse, by name. holds: counts warm waits.
    """

    def __init__(self, faults_max=0, mutants=0, *, has_bugs=False):
        self.executions = 0
        self.excused = Counter()
        self._faults_max, self._mutants = faults_max, mutants
        self.planted = Counter()
        self.holds = Counter()
        self._has_bugs = has_bugs
        self._points = []
        self._unbroken = []

    def check(self, program, seed, warm_ms=0):
        """Return the first finding, or None."""
        orders = range(seed * ORDERS, seed * ORDERS + (ORDERS if find(program, *CONCURRENT) else 1))
        is_sparing = self._faults_max > 0 and self._mutants > 0 and len(orders) > 1
        self._unbroken = []
        for order in orders:
            case = Case(program, order, is_strict=self._mutants > 0 and order % 2 == 1, warm_ms=warm_ms)
            kinds = () if is_sparing and order == orders[0] else (*FAULTS, FAILOVER)
            if finding := self._check_faults(case, kinds, has_points=is_sparing and order != orders[0]):
                return finding
        for number in range(self._mutants):
            rng = random.Random(f"mutant {seed} {number}")
            mutant = mutate(program, rng)
            deploy = Deploy(rng.choice(PLANS), 0, rng.randint(2, POINTS_KEPT_MAX))
            case = Case(
                mutant,
                order,
                is_strict=rng.random() < STRICT_SHARE,
                deploy=deploy,
                warm_ms=warm_ms,
            )
            if finding := self._check_deploys(case, sum(map(bool, self._points)) + CHANGE_POINTS, rng):
                return finding
        return self._check_bugs(random.Random(f"bugs {seed}")) if self._has_bugs else None

    def shrink(self, finding):
        """Return the finding of the smallest program that violates the same rule in the same way."""
        case = finding.case
        for body in smaller(case.program.body):
            simpler = case._replace(program=case.program._replace(body=body), fault="", point=-1)
            if case.bug:
                found = self._check_similar_bugs(simpler)
            elif case.deploy:
                found = self._check_deploys(simpler, case.deploy.point + 1, random.Random(case.order))
            else:
                found = self._check_faults(simpler, (case.fault,))
            if found and found.violation.rule == finding.violation.rule:
                return self.shrink(found)
        return finding

    def _check_faults(self, case, kinds, *, has_points=False):
        """has_points: use those of the previous order, instead of an execution without a fault."""
        if not has_points:
            execution, finding = self._run(case)
            self._points = execution.points
            self._unbroken.append(execution)
            if finding:
                return finding
        faults = [
            (fault, point) for point, each in enumerate(self._points) for fault in each if fault in kinds
        ]
        faults = self._sample(faults, case.program, random.Random(case.order))
        return self._first_finding(case._replace(fault=fault, point=point) for fault, point in faults)

    def _check_deploys(self, case, points, rng):
        sampled = self._sample(range(min(1, points - 1), points), case.program, rng)
        return self._first_finding(case._replace(deploy=case.deploy._replace(point=at)) for at in sampled)

    def _check_bugs(self, rng):
        """Plant bugs at the positions that the program's executions without a fault have passed."""
        passed_by = {position: each for each in reversed(self._unbroken) for position in each.positions}
        candidates = [Candidate(Bug(form, *at), each) for at, each in passed_by.items() for form in FORMS]
        count = self._sample_size(self._unbroken[0].case.program)
        cases = []
        for candidate in _sample_by_place(candidates, count, rng) if count else candidates:
            if is_excused(EXCLUSIONS, candidate, self.excused):
                continue
            late_point = rng.randrange(len(candidate.unbroken.points))
            if count:
                cases.append(plant(candidate, late_point if rng.random() < LATE_DEPLOY_SHARE else 0))
            else:
                cases += [plant(candidate, 0), plant(candidate, late_point)]
        return self._first_finding(cases)

    def _check_similar_bugs(self, case):
        """Try the case's kind of bug at each position, since those of a smaller program have other paths."""
        unbroken, finding = self._run(Case(case.program, case.order, warm_ms=case.warm_ms))
        bugs = (Bug(case.bug.form, *at) for at in unbroken.positions if at[0] == case.bug.place)
        candidates = [] if finding else [Candidate(bug, unbroken) for bug in bugs]
        return self._first_finding(
            plant(candidate, point)
            for candidate in candidates
            if not is_excused(EXCLUSIONS, candidate, self.excused)
            for point in range(case.deploy.point + 1)
        )

    def _sample_size(self, program):
        return self._faults_max or (CROWD_POINTS_MAX if find(program, "crowd") else 0)

    def _sample(self, choices, program, rng):
        count = self._sample_size(program)
        return rng.sample(choices, count) if 0 < count < len(choices) else choices

    def _first_finding(self, cases):
        return next(filter(None, (self._run(case)[1] for case in cases)), None)

    def _run(self, case):
        self.executions += 1
        if case.bug:
            execution = BuggyExecution(case).run()
            self.planted[case.bug.place, case.bug.form] += bool(execution.strikes)
            violation = judge_bug(execution, self.excused)
        else:
            execution = Execution(case).run()
            violation = judge_case(case, execution.record, self.excused)
        if execution.warm:
            self.holds += execution.warm.seen
        return execution, violation and Finding(case, violation)


def _sample_by_place(candidates, count, rng):
    """Give each place the same chance, although most positions are between steps."""
    sizes = Counter(each.bug.place for each in candidates)
    sizes[IN_NEW_ROUND] /= NEW_ROUND_WEIGHT
    return rng.choices(candidates, [1 / sizes[each.bug.place] for each in candidates], k=count)
