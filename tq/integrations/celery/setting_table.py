"""What `tq-worker` does with each of Celery's settings. The warnings and the manual use this table."""

from enum import StrEnum
from typing import Any, NamedTuple

from celery.app.defaults import DEFAULTS


class Treatment(StrEnum):
    HONOURED = "Works"
    NO_MEANING = "Ignored, since it does not apply"
    WARNING = "Ignored, with a warning"
    TRANSPORT_WARNING = "Ignored, with a warning, also by `celery worker`"


class Row(NamedTuple):
    """Says what `tq-worker` does with some of Celery's settings.

    names: separated by spaces. One that ends in `*` stands for a namespace that no worker code reads.
    note: for a warning, its reason or remedy.
    harmless: values besides the default that ask for what happens anyway, and so get no warning.
    """

    treatment: Treatment
    names: str
    note: str
    harmless: tuple[object, ...] = ()


_HONOURED, _NO_MEANING, _WARNING, _TRANSPORT_WARNING = Treatment

ROWS = (
    Row(
        _HONOURED,
        "worker_max_tasks_per_child",
        "a child is replaced after exactly this many tasks; `--max-tasks` and `--kind thread` override it, "
        "with a warning",
        (0,),
    ),
    Row(
        _HONOURED,
        "worker_max_memory_per_child",
        "a child is replaced after a task that leaves its resident set above this many KiB; `--max-memory` "
        "and `--kind thread` override it, with a warning",
        (0,),
    ),
    Row(
        _HONOURED,
        "worker_redirect_stdouts worker_redirect_stdouts_level",
        "printed text goes to the logger `celery.redirected`",
    ),
    Row(
        _HONOURED,
        """worker_direct worker_disable_rate_limits worker_deduplicate_successful_tasks
        worker_enable_remote_control worker_send_task_events control_exchange event_exchange event_serializer
        imports include accept_content enable_utc timezone""",
        "as under `celery worker`",
    ),
    Row(
        _HONOURED,
        "task_soft_time_limit",
        "in child processes; `--kind thread` ignores it, with a warning",
        (0,),
    ),
    Row(
        _HONOURED,
        """task_acks_late task_acks_on_failure task_annotations task_default_rate_limit task_ignore_result
        task_store_errors_even_if_ignored task_time_limit task_track_started""",
        "they apply to each task that the worker runs",
    ),
    Row(
        _HONOURED,
        "task_retry_on_worker_lost",
        "except with `acks_late`, where the broker delivers the task again without a retry",
    ),
    Row(
        _HONOURED,
        """task_queues task_default_queue task_default_exchange task_default_exchange_type
        task_default_routing_key""",
        "the worker serves these queues; `Broadcast` queues and options other than priority get a warning",
    ),
    Row(
        _HONOURED,
        "task_default_queue_type task_create_missing_queue_type task_queue_max_priority",
        "they decide only the order of priorities",
    ),
    Row(
        _HONOURED,
        """task_allow_error_cb_on_chord_header task_always_eager task_compression task_create_missing_queues
        task_create_missing_queue_exchange_type task_default_priority task_eager_propagates
        task_inherit_parent_priority task_protocol task_publish_retry task_publish_retry_policy
        task_remote_tracebacks task_repr_maxlevels task_routes task_send_sent_event task_serializer
        task_store_eager_result broker_write_url broker_connection_timeout broker_pool_limit
        broker_pool_acquire_timeout""",
        "they apply to the calls that tasks make; `task_protocol = 1` gets a warning",
    ),
    Row(_HONOURED, "broker_url broker_read_url broker_host broker_password", "the cluster and its API key"),
    Row(
        _HONOURED,
        """result_backend result_accept_content result_backend_always_retry
        result_backend_base_sleep_between_retries_ms result_backend_max_retries
        result_backend_max_sleep_between_retries_ms result_backend_transport_options result_cache_max
        result_chord_expires result_chord_join_timeout result_chord_retry_interval result_compression
        result_expires result_extended result_failure_expires result_serializer arangodb_* azureblockblob_*
        cache_* cassandra_* cosmosdbsql_* couchbase_* database_* elasticsearch_* gcs_* mongodb_* redis_*
        s3_*""",
        "the result backend reads them, as under `celery worker`",
    ),
    Row(_HONOURED, "security_*", "`app.setup_security()` reads them"),
    Row(_HONOURED, "worker_concurrency", "unless `--concurrency` is a number"),
    Row(_WARNING, "worker_pool", "pass --kind, or use `celery worker`"),
    Row(_WARNING, "worker_pool_restarts", "the pool_restart command needs `celery worker`"),
    Row(_WARNING, "worker_prefetch_multiplier", "prefetching adapts to the tasks; limit it with --prefetch"),
    Row(_WARNING, "worker_soft_shutdown_timeout", "pass --graceful-shutdown-timeout"),
    Row(_WARNING, "worker_state_db", "the broker stores revocations"),
    Row(
        _WARNING,
        "worker_agent worker_autoscaler worker_consumer worker_timer",
        "a class of your own needs `celery worker`",
    ),
    Row(
        _WARNING,
        """worker_log_format worker_log_datefmt worker_log_color worker_task_log_format
        worker_task_log_datefmt""",
        "pass --log-format, or add a console handler of your own",
        (False,),
    ),
    Row(
        _WARNING,
        "task_reject_on_worker_lost",
        "a task with acks_late always runs again, until it has lost three workers",
        (True,),
    ),
    Row(
        _WARNING,
        "task_acks_on_timeout task_acks_on_failure_or_timeout",
        "a task that exceeds its hard time limit becomes a dead letter, and is not requeued",
        (True,),
    ),
    Row(
        _WARNING,
        "broker_connection_retry broker_connection_retry_on_startup",
        "the worker always reconnects",
        (True,),
    ),
    Row(_WARNING, "broker_connection_max_retries", "the worker reconnects without a limit", (0,)),
    Row(_WARNING, "broker_transport", "tasks come from the tq:// URL; remove the setting", ("tq",)),
    Row(
        _TRANSPORT_WARNING,
        "worker_disable_prefetch",
        "set worker_prefetch_multiplier = 1 and task_acks_late instead, or pass --prefetch 0 to tq-worker",
    ),
    Row(_TRANSPORT_WARNING, "worker_eta_task_limit", "the broker holds tasks until their ETA", (0,)),
    Row(
        _TRANSPORT_WARNING,
        "worker_cancel_long_running_tasks_on_connection_loss",
        "leases survive a reconnect",
    ),
    Row(
        _TRANSPORT_WARNING,
        "broker_vhost",
        "to select a namespace, put its name in the path of broker_url",
        ("/",),
    ),
    Row(_TRANSPORT_WARNING, "broker_port", "put the port in broker_url"),
    Row(_TRANSPORT_WARNING, "broker_user broker_login_method", "the API key alone identifies a client"),
    Row(_TRANSPORT_WARNING, "broker_use_ssl", "use ?tls=1 in the URL, TQ_TLS_CA and TQ_TLS_CERT", (True,)),
    Row(_TRANSPORT_WARNING, "broker_transport_options", "most belong to other transports"),
    Row(
        _NO_MEANING,
        "worker_lost_wait worker_pool_putlocks worker_pool_start_method worker_proc_alive_timeout",
        "they tune the prefork pool; children are always spawned, and the worker waits for a slow one",
    ),
    Row(
        _NO_MEANING,
        "worker_enable_prefetch_count_reduction broker_channel_error_retry",
        "the worker has no channel, and keeps its tasks across a reconnect",
    ),
    Row(_NO_MEANING, "worker_enable_soft_shutdown_on_idle", "an idle worker holds no ETA tasks to return"),
    Row(_NO_MEANING, "worker_hijack_root_logger", "tq's handler joins those of the application"),
    Row(_NO_MEANING, "worker_timer_precision", "the timer always checks for new calls four times a second"),
    Row(
        _NO_MEANING,
        "worker_detect_quorum_queues broker_native_delayed_delivery_queue_type",
        "they work around limits of RabbitMQ's quorum queues",
    ),
    Row(
        _NO_MEANING,
        "broker_heartbeat broker_heartbeat_checkrate broker_failover_strategy",
        "tq has its own heartbeats, and clients follow the leader",
    ),
    Row(_NO_MEANING, "task_default_delivery_mode", "the broker's durability applies to every task"),
    Row(
        _NO_MEANING,
        """control_queue_durable control_queue_exclusive control_queue_expires control_queue_ttl
        event_queue_durable event_queue_exclusive event_queue_expires event_queue_prefix event_queue_ttl""",
        "commands and events are not stored in queues",
    ),
    Row(_NO_MEANING, "result_exchange result_exchange_type result_persistent", "only `rpc://` reads them"),
    Row(_NO_MEANING, "beat_*", "only `celery beat` reads them"),
)
_ROWS_BY_NAME = {name: row for row in ROWS for name in row.names.split()}


def row_of(name: str) -> Row | None:
    return _ROWS_BY_NAME.get(name) or _ROWS_BY_NAME.get(f"{name.partition('_')[0]}_*")


def notes_of(treatment: Treatment) -> dict[str, str]:
    """Return the note of each setting with this treatment."""
    return {name: row.note for name, row in _ROWS_BY_NAME.items() if row.treatment is treatment}


def is_set(conf: Any, name: str) -> bool:
    """Whether the application gives the setting a value that is neither the default nor harmless."""
    row = row_of(name)
    default = DEFAULTS.get(name, False)  # an older Celery lacks some settings
    return conf.get(name) not in (None, "", default, *(row.harmless if row else ()))
