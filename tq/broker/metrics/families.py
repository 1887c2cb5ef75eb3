"""The name, type, unit and labels of each metric. docs/reference/metrics.md documents them."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.metrics.samples import (
    BackendSamples,
    BackupSamples,
    HealthSamples,
    Histogram,
    LogSamples,
    PrimitiveSamples,
    QuotaSamples,
    StoreSamples,
)
from tq.messages import Alert
from tq.model.namespaces import DEFAULT_NAMESPACE

NAMESPACE_LABEL = "tq_namespace"
"""The label of a namespace. It is not `namespace`, which Kubernetes service discovery sets."""
MS = 1_000
NS = 1_000_000_000
"""Nanoseconds per second."""


def add_namespace(
    merged: dict[str, Metric], namespace: str, measures: BackendSamples, alerts: Iterable[Alert]
) -> None:
    """Add a namespace's series to the families, which are by name.

    Those outside `default` get NAMESPACE_LABEL.
    """
    for family in (*_of_namespace(measures), _of_alerts(alerts)):
        if namespace != DEFAULT_NAMESPACE:
            for sample in family.samples:
                sample.labels[NAMESPACE_LABEL] = namespace
        first = merged.setdefault(family.name, family)
        if first is not family:
            first.samples += family.samples


def of_engine(measures: BackendSamples) -> Iterator[Metric]:
    """The metrics that every namespace of a node has in common."""
    yield _gauge(
        "tq_cluster_version", "The cluster version that this node has applied.", measures.cluster_version
    )
    yield _histogram("tq_commit_seconds", "Time from a log entry's proposal to its commit.", measures.commits)


def _of_namespace(measures: BackendSamples) -> Iterator[Metric]:
    yield _counters(
        "tq_tasks",
        "Tasks that reached a status: submitted, failed (a retry followed), or a final one.",
        ("status", "task_type"),
        measures.transitions,
    )
    yield _counter("tq_tasks_submitted", "Tasks that were submitted, each counted once.", measures.submitted)
    yield _gauge(
        "tq_tasks_pending",
        "Tasks that are ready and wait for a worker.",
        measures.stored["pending"],
    )
    yield _gauge("tq_tasks_in_progress", "Tasks that a worker holds.", measures.stored["in_progress"])
    yield _gauges("tq_tasks_stored", "Tasks the broker keeps, by status.", "status", measures.stored)
    if measures.parked is not None:
        yield _gauges(
            "tq_parked_tasks", "Tasks that wait for other code or a store.", "task_type", measures.parked
        )
    if measures.exhausted is not None:
        yield _gauges(
            "tq_exhausted_tasks", "Tasks that are parked until a retry.", "task_type", measures.exhausted
        )
    yield _gauge("tq_workers_connected", "Workers with a connection.", measures.workers)
    yield _gauges(
        "tq_broker_queue_depth",
        "Pending tasks by priority: high from 200, normal from 100, low.",
        "priority",
        measures.depths,
    )
    yield from _of_queues(measures)
    yield _histograms(
        "tq_task_processing_duration_seconds",
        "Duration of attempts, from lease to settle, with any outcome.",
        "task_type",
        measures.runs,
    )
    yield _histograms(
        "tq_task_queue_wait_seconds",
        "Time from ready to dispatched, per attempt.",
        "queue",
        measures.waits,
    )
    if measures.quotas is not None:
        yield from _of_quotas(measures.quotas, measures.connections)
    if (schedules := measures.schedules) is not None:
        yield _gauges("tq_schedules", "Schedules by state.", "state", schedules.counts)
        yield _counter("tq_schedule_runs", "Runs that this node submitted as leader.", schedules.submitted)
        yield _counter("tq_schedule_skips", "Due times left out for an earlier run.", schedules.skipped)
    if measures.lease_limit is not None:
        yield _gauge("tq_lease_limit", "Running tasks whose results fit on the disk.", measures.lease_limit)
    if measures.primitives is not None:
        yield from _of_primitives(measures.primitives)
    if (flow := measures.flow) is not None:
        yield _gauge("tq_flow_keys", "Concurrency, rate, breaker and fairness keys in use.", flow.keys)
        yield _gauges("tq_flow_closed_keys", "Keys that are paused or broken.", "reason", flow.closed)
        yield _gauge("tq_flow_pending_tasks", "Pending tasks that use flow control.", flow.pending)
        yield _gauge("tq_flow_overrides", "Limits set by operators.", flow.overrides)
        yield _counter("tq_flow_debounced", "Sends collapsed into a waiting task.", flow.collapsed)


def _of_alerts(alerts: Iterable[Alert]) -> Metric:
    family = GaugeMetricFamily(
        "tq_alert", "1 for each alert, on the leader.", labels=("name", "subject", "severity")
    )
    for each in alerts:
        family.add_metric((each.name, each.subject, each.severity), 1)
    return family


def _of_queues(measures: BackendSamples) -> Iterator[Metric]:
    yield _gauges("tq_queue_pending", "Pending tasks by queue.", "queue", measures.pending)
    yield _gauges(
        "tq_oldest_pending_age_seconds",
        "How long the oldest task at the front of the queue has been ready.",
        "queue",
        {queue: ms / MS for queue, ms in measures.oldest_pending_ms.items()},
    )
    yield _gauges("tq_queue_demand", "Tasks that run or could start now.", "queue", measures.demand or {})
    yield _gauges(
        "tq_oldest_startable_age_seconds",
        "How long the oldest task that a free worker could start has been ready.",
        "queue",
        {queue: ms / MS for queue, ms in measures.oldest_startable_ms.items()},
    )


def _of_quotas(measures: QuotaSamples, connections: int) -> Iterator[Metric]:
    yield _gauge("tq_namespace_waiting_tasks", "Tasks that count towards max_waiting.", measures.waiting)
    yield _gauge("tq_namespace_connections", "Connections that count towards max_connections.", connections)
    for name, setting, quota in (
        ("tq_quota_waiting_tasks", "max_waiting", measures.max_waiting),
        ("tq_quota_submits_per_second", "submit_rate", measures.submits_per_s),
        ("tq_quota_connections", "max_connections", measures.max_connections),
    ):
        if quota:
            yield _gauge(name, f"The namespace's {setting}; absent if it has none.", quota)


def _of_primitives(measures: PrimitiveSamples) -> Iterator[Metric]:
    yield _gauge("tq_kv_keys", "Keys in the key-value store.", measures.keys)
    yield _gauge("tq_kv_fields", "Fields in the key-value store.", measures.fields)
    yield _gauge("tq_kv_value_bytes", "Total size of their values, uncompressed.", measures.value_bytes)
    yield _gauge("tq_kv_watches", "Watched keys, counted per connection.", measures.watches)
    yield _counter(
        "tq_kv_changes_skipped", "Changes that a watcher had to read instead.", measures.skipped_changes
    )
    yield _gauge(
        "tq_topic_subscriptions", "Subscribed topics, counted per connection.", measures.subscriptions
    )
    yield _counter(
        "tq_topic_messages_delivered", "Messages sent, per subscriber.", measures.delivered_messages
    )
    yield _counter(
        "tq_topic_messages_dropped", "Messages dropped for slow subscribers.", measures.dropped_messages
    )


def leader(measures: LogSamples) -> Metric:
    return _gauge("tq_raft_leader", "1 on the leader.", int(measures.is_leader))


def of_log(measures: LogSamples) -> Iterator[Metric]:
    yield _gauge("tq_raft_term", "The term; 0 on a broker without a cluster.", measures.term)
    yield leader(measures)
    yield _gauge("tq_raft_commit_index", "The last entry known to be committed.", measures.commit_index)
    yield _gauges(
        "tq_raft_follower_lag_entries",
        "Log entries by which a follower lags, reported by the leader.",
        "node",
        measures.follower_lag,
    )
    yield _gauge("tq_raft_diverged_peers", "Peers whose state digest differs.", measures.diverged_peers)
    yield _histogram("tq_fsync_seconds", "Syncs of the log, each with its write.", measures.syncs)


def of_stores(measures: StoreSamples) -> Iterator[Metric]:
    up = {store: int(is_up) for store, is_up in measures.up.items()}
    yield _gauges("tq_stackduck_store_up", "1 while the store is reachable.", "store", up)
    yield _counters(
        "tq_stackduck_store_outages",
        "Times that the store became unreachable.",
        ("store",),
        _single(measures.outages),
    )
    yield _gauge(
        "tq_stackduck_memory_jobs", "Jobs that wait in memory until Redis is back.", measures.in_memory
    )
    yield _gauge("tq_stackduck_untold_ends", "Job results not yet written to Redis.", measures.pending_writes)
    yield _counters(
        "tq_stackduck_repairs",
        "Repairs: invalid queue entries, jobs of lost workers, and rows missing from their queue.",
        ("repair",),
        _single(measures.events),
    )


def of_disk(free_bytes: int, reserve_bytes: int) -> Iterator[Metric]:
    yield _gauge("tq_disk_free_bytes", "Free space on the data directory's file system.", free_bytes)
    yield _gauge("tq_disk_reserve_bytes", "Free space below which new tasks are rejected.", reserve_bytes)


def of_health(measures: HealthSamples) -> Iterator[Metric]:
    yield _gauge(
        "tq_disk_sync_wait_seconds", "How long the oldest unfinished sync has waited.", measures.sync_wait_s
    )
    yield _gauge(
        "tq_disk_slow", "1 while the disk is so slow that the node avoids leading.", measures.is_disk_slow
    )
    writes = measures.writes
    yield _gauge("tq_store_backlog_bytes", "Committed rows that wait for the store.", writes.backlog_bytes)
    yield _counters(
        "tq_write_stall_seconds",
        "Time for which writes had to wait for RocksDB's flushes and compactions.",
        ("writes",),
        {
            ("large",): writes.behind_s,
            ("store",): writes.store_stalled_s,
            ("journal",): writes.journal_stalled_s,
        },
    )
    yield _counter("tq_disk_read_errors", "Reads that failed with an I/O error.", measures.read_errors)
    yield _gauge(
        "tq_store_corrupt",
        "1 once the node has read a bad checksum, and for ten minutes after it has set such data aside.",
        measures.is_corrupt,
    )
    yield _gauge(
        "tq_clock_error_seconds",
        "How far the machine's clock is ahead of the broker's time; negative if it is behind.",
        measures.clock_error_ms / MS,
    )


def of_backups(measures: BackupSamples) -> Iterator[Metric]:
    if measures.newest_ms is not None:
        yield _gauge(
            "tq_backup_last_success_timestamp_seconds",
            "When the newest scheduled backup started; 0 if there is none.",
            measures.newest_ms / MS,
        )
    if measures.lag_s is not None:
        yield _gauge(
            "tq_backup_lag_seconds",
            "Age of the oldest write that the continuous backup lacks.",
            measures.lag_s,
        )
        yield _gauge(
            "tq_backup_log_interval_seconds", "Time between uploads of the log.", measures.log_interval_s
        )
        yield _gauge(
            "tq_backup_conflicts",
            "Generations that other clusters have written at the same time, reported by the leader.",
            measures.conflicts,
        )
    yield _gauge("tq_backup_interval_seconds", "Time between scheduled backups.", measures.interval_ms / MS)
    yield _counter("tq_backup_failures", "Scheduled backups that failed.", measures.failures)


def of_certificates(expiry_s: Mapping[str, int]) -> Iterator[Metric]:
    yield _gauges(
        "tq_certificate_expiry_timestamp_seconds",
        "When the first certificate in a loaded PEM file expires.",
        "setting",
        expiry_s,
    )


def of_requests(counters: RequestCounters) -> Iterator[Metric]:
    connections = counters.connections_open + counters.http_connections_open
    yield _gauge("tq_connections", "Connections that are open at the TCP and REST ports.", connections)
    yield _counter("tq_connections_opened", "Connections accepted.", counters.connections_total)
    yield _counters(
        "tq_connections_closed", "Connections that ended.", ("reason",), _single(counters.connections_closed)
    )
    verbs = {(verb.__name__,): count for verb, count in counters.requests.items()}
    yield _counters("tq_requests", "Requests received over all APIs.", ("verb",), verbs)
    yield _counters(
        "tq_rejections", "Requests answered with an error.", ("code",), _single(counters.rejections)
    )


def build(version: str, node_id: str) -> Metric:
    family = GaugeMetricFamily("tq_build_info", "Always 1; see the labels.", labels=("version", "node"))
    family.add_metric((version, node_id), 1)
    return family


def _single(values: Mapping[str, int]) -> dict[tuple[str], int]:
    return {(label,): value for label, value in values.items()}


def _gauge(name: str, meaning: str, value: float) -> Metric:
    return GaugeMetricFamily(name, meaning, value=value)


def _gauges(name: str, meaning: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(name, meaning, labels=(label,))
    for key, value in values.items():
        family.add_metric((key,), value)
    return family


def _counter(name: str, meaning: str, value: float) -> Metric:
    return CounterMetricFamily(name, meaning, value=value)


def _counters(
    name: str,
    meaning: str,
    labels: tuple[str, ...],
    values: Mapping[tuple[str, str], int] | Mapping[tuple[str], float],
) -> Metric:
    family = CounterMetricFamily(name, meaning, labels=labels)
    for key, value in values.items():
        family.add_metric(key, value)
    return family


def _histogram(name: str, meaning: str, histogram: Histogram) -> Metric:
    return HistogramMetricFamily(name, meaning, *_shape(histogram, NS))


def _histograms(name: str, meaning: str, label: str, values: Mapping[str, Histogram]) -> Metric:
    family = HistogramMetricFamily(name, meaning, labels=(label,))
    for key, histogram in values.items():
        buckets, total = _shape(histogram, MS)
        family.add_metric((key,), buckets, total)
    return family


def _shape(histogram: Histogram, unit: int) -> tuple[list[tuple[str, float]], float]:
    """Return cumulative buckets and the sum, in seconds. Copies the counts, which may be changing."""
    counts, total = list(histogram.counts), histogram.total
    bounds = [str(bound / unit) for bound in histogram.bounds]
    return list(zip([*bounds, "+Inf"], accumulate(counts), strict=True)), total / unit
