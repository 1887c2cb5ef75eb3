"""A Python implementation of rustq that shares queues with its Rust producers and workers.

    from tq.integrations.rustq import JobOptions, Queue, WorkerOptions

    with Queue("mail", "redis://localhost:6379", "amqp://localhost:5672") as queue:
        job_id = queue.add("send_email", {"to": "a@b.c"}, JobOptions(delay="5m"))
        worker = queue.create_worker(WorkerOptions(concurrency=10))
        worker.process_sync("send_email", send_email)
        worker.run()

`AsyncQueue` is the asyncio version. Given a tq:// URL, both use a tq broker. See docs/integrations/rustq.md.
"""

from tq.integrations.rustq.aio import AsyncQueue, AsyncWorker
from tq.integrations.rustq.backoff import BackoffStrategy
from tq.integrations.rustq.engine import Engine, EngineOptions, WorkerMetrics
from tq.integrations.rustq.job import BadJob, Job, JobStatus
from tq.integrations.rustq.options import JobOptions, WorkerOptions
from tq.integrations.rustq.storage import Claim, End, JobStorage, Verdict
from tq.integrations.rustq.sync import Queue, Worker

__all__ = [
    "AsyncQueue",
    "AsyncWorker",
    "BackoffStrategy",
    "BadJob",
    "Claim",
    "End",
    "Engine",
    "EngineOptions",
    "Job",
    "JobOptions",
    "JobStatus",
    "JobStorage",
    "Queue",
    "Verdict",
    "Worker",
    "WorkerMetrics",
    "WorkerOptions",
]
