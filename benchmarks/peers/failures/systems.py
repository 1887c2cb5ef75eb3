"""The compared applications, and every setting that is not a default."""

from typing import NamedTuple

QUEUE = "failures"
HEARTBEAT_S = 5
"""The lowest value that RabbitMQ's guide to heartbeats advises."""
RABBITMQ_CONFIG = {
    "heartbeat": HEARTBEAT_S,
    "net_ticktime": HEARTBEAT_S,
    "cluster_partition_handling": "pause_minority",
    "loopback_users": "none",
}
CELERY_SETTINGS = {
    "task_acks_late": True,
    "task_default_queue_type": "quorum",
    # On RabbitMQ, remote control uses unreplicated queues, which could delay a worker's return.
    "worker_enable_remote_control": False,
}
AMQP_SETTINGS = {
    "broker_heartbeat": HEARTBEAT_S,
    "task_publish_retry_policy": {"max_retries": 30},
}
AMQP_TRANSPORT_OPTIONS = {
    "confirm_publish": True,
    # By default, one silent host uses up the time that a new connection has for all hosts.
    "connect_retries_timeout": 30,
}
AMQP_SOCKET_OPTIONS = {"TCP_USER_TIMEOUT": 1000, "TCP_KEEPIDLE": 2, "TCP_KEEPINTVL": 1}
"""Celery's publishers have no heartbeats, so only TCP can tell them that a host is gone."""
AMQP_SEND_OPTIONS = {
    # Longer than an election, so that a sender does not leave a healthy node for the dead one.
    "confirm_timeout": 15,
    # The queue exists. Declaring it again on a new connection would wait for its dead leader.
    "declare": [],
}
CELERY_WORKER_OPTIONS = "--concurrency 4 --without-gossip --without-mingle --without-heartbeat"


class System(NamedTuple):
    """An application on a cluster. `peer` is the module that its senders and workers load."""

    name: str
    title: str
    cluster: str
    peer: str
    worker_command: str


_NATIVE = "benchmarks.peers.failures.tq_peer"
_CELERY = "benchmarks.peers.failures.celery_peer"
_CELERY_WORKER = f"celery --app {_CELERY} worker {CELERY_WORKER_OPTIONS}"

TQ = System("tq", "tq", "tq", _NATIVE, f"tq-worker {_NATIVE}:app")
CELERY_ON_TQ = System("celery-tq", "Celery on tq", "tq", _CELERY, _CELERY_WORKER)
RABBITMQ = System("rabbitmq", "Celery on RabbitMQ", "rabbitmq", _CELERY, _CELERY_WORKER)
SYSTEMS = {system.name: system for system in (TQ, CELERY_ON_TQ, RABBITMQ)}
