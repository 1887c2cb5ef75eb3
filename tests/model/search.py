"""Tries a program with every fault at every point, and shrinks one that violates a rule."""

import random
from typing import NamedTuple

from tests.model.execution import FAULTS, Case, Execution
from tests.model.judge import Violation, judge
from tests.model.programs import CONCURRENT, describe, smaller, statements

ORDERS = 3
"""How many timings a program with concurrent branches is run with."""


class Finding(NamedTuple):
    case: Case
    violation: Violation

    def __str__(self):
        program, order, fault, point = self.case
        kind = "blocking" if program.is_blocking else "async"
        return (
            f"{self.violation.rule}: {self.violation.text}\n"
            f"{kind} program, order {order}, {f'{fault} at point {point}' if fault else 'no fault'}:\n"
            f"{describe(program.body, '  ')}"
        )


class Search:
    """faults_max: try only this many faults per program and order; 0 for all. executions: counts them."""

    def __init__(self, faults_max=0):
        self.executions = 0
        self._faults_max = faults_max

    def check(self, program, seed):
        """Return the first finding, or None."""
        is_concurrent = any(each.kind in CONCURRENT for each in statements(program.body))
        for order in range(seed * ORDERS, seed * ORDERS + (ORDERS if is_concurrent else 1)):
            if finding := self._check_order(program, order, FAULTS):
                return finding
        return None

    def shrink(self, finding):
        """Return the finding of the smallest program that violates the same rule, with the same fault."""
        program, order, fault, _ = finding.case
        for body in smaller(program.body):
            found = self._check_order(program._replace(body=body), order, (fault,))
            if found and found.violation.rule == finding.violation.rule:
                return self.shrink(found)
        return finding

    def _check_order(self, program, order, kinds):
        execution, finding = self._run(Case(program, order))
        faults = [
            (fault, point) for point, each in enumerate(execution.points) for fault in each if fault in kinds
        ]
        if 0 < self._faults_max < len(faults):
            faults = random.Random(order).sample(faults, self._faults_max)
        while faults and not finding:
            _, finding = self._run(Case(program, order, *faults.pop(0)))
        return finding

    def _run(self, case):
        self.executions += 1
        execution = Execution(case).run()
        violation = judge(case.program, execution.record)
        return execution, violation and Finding(case, violation)
