"""Flow control in the simulator: the options of its tasks, and a model that checks every applied entry."""

from collections import Counter, defaultdict
from dataclasses import dataclass
from fractions import Fraction

from tq.broker.machine.commands import (
    CancelTask,
    RaiseVersion,
    RecordStep,
    ReopenKeys,
    SettleTasks,
    Tick,
    UpdatePrefetch,
)
from tq.broker.machine.old_data import PROBE_STEPS_VERSION
from tq.errors import TqError
from tq.messages import SETTLED_LEASE_LOST, Step
from tq.messages.workflows import DONE, FAILED
from tq.model.task import PENDING, UNIT_COST, BreakerSpec, Cause, ConcurrencySpec, FlowSpec, RateSpec

FLOWS = (
    None,
    FlowSpec(1, "ordered", is_ordered=True),
    FlowSpec(2, "pair", fair_key="a"),
    FlowSpec(2, "pair", fair_key="b", rate_count=8, rate_burst=2),
    FlowSpec(fair_key="b"),
)
VERSION_3_FLOWS = tuple(
    FlowSpec(breaker=BreakerSpec(2, 300, name="api")).with_limits(
        [ConcurrencySpec(3, name="api"), ConcurrencySpec(2, tenant, "tenant")],
        [RateSpec(8, 1_000, 2, tenant, "tenant"), RateSpec(10, 1_000, 4, "", "api", cost * UNIT_COST)],
    )
    for tenant, cost in (("a", 1), ("b", 2), ("b", 5))
)
DECLARED_FLOWS = FlowSpec(2, "pair"), FlowSpec(debounce_ms=100, debounce_key="document")
"""What tasks that have left their options out are given after their submit."""
ROUNDING_MS = 1


@dataclass
class Ledger:
    """What the model knows of one key.

    full_ms: when its bucket is full again.
    fallback: the probe that has saved a failure.
    trial: the first lease token and the end of the start times of the attempts that are on trial.
    """

    full_ms: Fraction = Fraction()
    closed_until_ms: int = 0
    failures: int = 0
    is_broken: bool = False
    probe: tuple | None = None
    results: int = 0
    fallback: tuple | None = None
    trial: tuple[int, int] = (0, 0)
    failed_trials: int = 0


def limits_of(task):
    """Return the task's limits by the id of their key. The workloads leave at most one of a kind unnamed."""
    flow = (task.extras and task.extras.flow) or FlowSpec()
    roles = {
        "rate": flow.rates,
        "concurrency": flow.concurrency_limits,
        "breaker": filter(None, [flow.breaker]),
    }
    task_type = task.policy.queue_type.task_type
    found = {(role, one.name or task_type, one.key): one for role, limits in roles.items() for one in limits}
    return found | {("type", task_type, ""): None}


def charge_ms(rate):
    return Fraction(rate.cost_permille * rate.period_ms, rate.limit * UNIT_COST)


def wait_ms(ledger, rate, cost, now_ms):
    """How long until the bucket holds this cost, or is full."""
    spare = max(0, rate.burst * UNIT_COST - cost)
    return ledger.full_ms - Fraction(spare * rate.period_ms, rate.limit * UNIT_COST) - now_ms


class LimitChecker:
    """Works from the commands and the leases, not from the machine's keys. It knows no overrides.

    The reply to a resent step is that of its first save, so each save must have a value of its own.
    Each start must take at least 100 ms of a rate, because faster rates make up for late timers.
    """

    def __init__(self):
        self._ledgers = defaultdict(Ledger)
        self._leases = None
        self._started_ms = {}
        self._version = 0
        self.seen = Counter()

    def check(self, state, commands, outcome):
        """Call after every entry."""
        version_before, self._version = self._version, state.version
        if not state.flow.keys and not self._ledgers:
            self._leases = {}
            return
        held = {
            lease: state.live_tasks[lease[0]] for one in state.sessions.values() for lease in one.held.items()
        }
        known = self._leases or {}
        leases = {lease: known.get(lease) or limits_of(task) for lease, task in held.items()}
        if self._leases is None:
            self._adopt(state, leases)
        else:
            self._follow(state, commands, outcome, version_before)
            for lease in sorted(leases.keys() - known.keys()):
                if lease[1] == state.index:
                    self._start(lease, leases, state.clock_ms)
        running_on = {lease for one in state.sessions.values() for lease in (*one.revoked, *one.abandoned)}
        self._leases = leases | {lease: known[lease] for lease in running_on & known.keys()}
        self._started_ms = {lease: task.lease.started_ms for lease, task in held.items()}
        running = Counter(key_id for limits in self._leases.values() for key_id in limits)
        for limits in leases.values():
            for key_id, limit in limits.items():
                assert key_id[0] != "concurrency" or running[key_id] <= limit.limit, "a limit is exceeded"
        if running_on - known.keys():
            running = None  # a lease from before this node started holds keys that the model cannot name
        self._check_idle_slots(state, leases, running)

    def _adopt(self, state, leases):
        """A restarted node has not seen the entries that the other nodes have checked."""
        for key_id, key in state.flow.keys.items():
            ledger = self._ledgers[key_id] = Ledger(Fraction(key.arrival_us, 1000))
            if closure := key.closure:
                ledger.closed_until_ms, ledger.failures, ledger.is_broken = closure[:3]
                probes = (one for one in leases if key_id in leases[one] and one[1] == closure.probe_token)
                ledger.probe = next(probes, None) if closure.is_broken else None
                ledger.results, ledger.failed_trials = closure.results, closure.failed_trials
                ledger.fallback = ledger.probe if closure.has_saved_failure else None
                ledger.trial = closure.probe_token, closure.trial_until_ms

    def _follow(self, state, commands, outcome, version):
        ended, cancelled = {}, set()
        for position, (command, reply) in enumerate(zip(commands, outcome.replies, strict=True)):
            if isinstance(command, SettleTasks):
                for item, code in zip(command.items, reply.codes, strict=True):
                    if code != SETTLED_LEASE_LOST:
                        ended[item[:2]] = position, item
        tick = next((position for position, one in enumerate(commands) if isinstance(one, Tick)), None)
        unstarted = self._started_ms.keys() - ended.keys()
        for task, attempt in outcome.attempts:
            unstarted.discard((task.task_id, attempt.token))
            if attempt.cause == Cause.TIMEOUT:
                ended.setdefault((task.task_id, attempt.token), (tick, None))
        for position, command in enumerate(commands):
            for lease, (at, item) in ended.items():
                if at == position and lease in self._leases:
                    self._end(lease, item, state.clock_ms)
            if isinstance(command, RaiseVersion):  # the entry's earlier commands follow the old rules
                version = min(max(version, command.version), state.version)
            if isinstance(command, UpdatePrefetch) and version >= 3:
                returned = unstarted.intersection(command.returned)
                unstarted -= returned
                self._refund(returned, state.clock_ms)
            reply = outcome.replies[position]
            if isinstance(command, CancelTask) and not isinstance(reply, TqError):
                cancelled.add(command.task_id)
            if isinstance(command, RecordStep) and version >= PROBE_STEPS_VERSION:
                is_held = command.step[:2] in self._started_ms and command.step.task_id not in cancelled
                if is_held and isinstance(reply, Step) and reply.value == command.value:
                    self._save(command.step[:2], command.state, state.clock_ms)
            if isinstance(command, ReopenKeys):
                for key_id, ledger in self._ledgers.items():
                    is_closed = ledger.is_broken or ledger.closed_until_ms >= state.clock_ms
                    if key_id[1] == command.name and command.key in (None, key_id[2]) and is_closed:
                        self._ledgers[key_id] = Ledger(ledger.full_ms)

    def _refund(self, leases, now_ms):
        for key_id in {key_id for lease in leases for key_id in self._leases[lease] if key_id[0] == "rate"}:
            charged = [lease for lease in leases if key_id in self._leases[lease]]
            held_ms = now_ms - min(map(self._started_ms.get, charged))
            refund_ms = sum(charge_ms(self._leases[lease][key_id]) for lease in charged) - held_ms
            self._ledgers[key_id].full_ms -= max(0, refund_ms)

    def _save(self, lease, outcome, now_ms):
        for key_id, limit in self._leases.get(lease, {}).items():
            ledger = self._ledgers[key_id]
            if ledger.probe != lease or ledger.fallback == lease:
                continue
            if outcome == FAILED:
                ledger.results, ledger.fallback = 0, lease
            elif outcome == DONE:
                ledger.results += 1
                if ledger.results > ledger.failed_trials:
                    self.seen["trial"] += 1
                    ledger.failures, ledger.is_broken, ledger.probe = 0, False, None
                    ledger.trial = lease[1], now_ms + limit.cooldown_ms

    def _end(self, lease, item, now_ms):
        limits, cause = self._leases[lease], Cause.TIMEOUT if item is None else item.cause
        if item is not None and item.pause:
            named = [key_id for key_id in limits if key_id[1] == item.pause]
            rates = [key_id for key_id in limits if key_id[0] == "rate"]
            for key_id in [one for one in named if one[2] == named[0][2]] or rates or list(limits)[-1:]:
                self._close(key_id, now_ms + item.delay_ms)
        for key_id in [key_id for key_id in limits if key_id[0] == "breaker"]:
            ledger = self._ledgers[key_id]
            if ledger.is_broken and ledger.probe != lease:
                continue
            if cause == Cause.DONE:
                self.seen["recovery"] += ledger.is_broken
                self._ledgers[key_id] = Ledger(closed_until_ms=ledger.closed_until_ms)
            elif cause in (Cause.ERROR, Cause.TIMEOUT):
                ledger.failures += 1
                if lease[1] >= ledger.trial[0] and self._started_ms[lease] < ledger.trial[1]:
                    self.seen["failed trial"] += 1
                    ledger.failures = max(ledger.failures, limits[key_id].failures)
                    ledger.failed_trials += 1
                elif not ledger.is_broken and ledger.failures >= limits[key_id].failures:
                    ledger.failed_trials = 0
                if ledger.failures >= limits[key_id].failures:
                    ledger.is_broken, ledger.results, ledger.trial = True, 0, (0, 0)
                    self._close(key_id, now_ms + limits[key_id].cooldown_ms)

    def _close(self, key_id, until_ms):
        self.seen[f"closed {key_id[0]}"] += 1
        ledger = self._ledgers[key_id]
        ledger.closed_until_ms = max(ledger.closed_until_ms, until_ms)

    def _start(self, lease, leases, now_ms):
        for key_id, limit in leases[lease].items():
            ledger = self._ledgers[key_id]
            assert ledger.closed_until_ms <= now_ms, "a task starts under a closed key"
            if ledger.is_broken:
                assert ledger.probe not in leases, "two tasks probe at once"
                ledger.probe = lease
            if key_id[0] == "rate":
                assert wait_ms(ledger, limit, limit.cost_permille, now_ms) < ROUNDING_MS, "a rate is exceeded"
                ledger.full_ms = max(ledger.full_ms, now_ms) + charge_ms(limit)
                self.seen["debt"] += limit.cost_permille > limit.burst * UNIT_COST

    def _check_idle_slots(self, state, leases, running):
        groups = [group for group in state.groups.values() if group.free]
        failing = state.outliers.failing  # such a task may be kept from a worker that fails its type
        eligible = [source.queue_type for group in groups for source in group.candidates.eligible()]
        assert all(each.number in failing for each in eligible), "an eligible task waits beside a free slot"
        if not groups or running is None:
            return
        pending = [(task, limits_of(task)) for task in state.live_tasks.values() if task.state == PENDING]
        # A key may be saving up for the most expensive of its tasks.
        costs = Counter()
        for _, limits in pending:
            costs |= Counter(
                {key_id: one.cost_permille for key_id, one in limits.items() if key_id[0] == "rate"}
            )

        def admits(key_id, limit):
            ledger = self._ledgers[key_id]
            if ledger.closed_until_ms > state.clock_ms or ledger.probe in leases:
                return False
            if key_id[0] == "concurrency":
                return running[key_id] < limit.limit and not limit.is_ordered
            return key_id[0] != "rate" or wait_ms(ledger, limit, costs[key_id], state.clock_ms) <= 0

        for task, limits in pending:
            queue_type = task.policy.queue_type
            if queue_type.number in failing:
                continue
            if queue_type.queue not in state.pauses and any(group.serves(queue_type) for group in groups):
                assert not all(map(admits, limits, limits.values())), "a task that its limits allow waits"
