"""tq: a distributed, durable task queue. Public names are imported lazily."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tq.app.app import App
    from tq.app.context import current, in_task
    from tq.app.control import Fatal, RetryLater, Snooze, Stopped, Suspended, if_uncaught
    from tq.app.message import Message
    from tq.app.sending.handle import Handle
    from tq.app.tasks.options import Retry
    from tq.app.tasks.workflows import Signature, Workflow, chain, group
    from tq.app.values.encryption import DecryptionFailed, Encryption
    from tq.app.values.object_store import OffloadFailed
    from tq.app.values.offload import Offload
    from tq.client.aio.client import AsyncClient
    from tq.client.aio.client import AsyncClient as TaskQueueAsyncClient
    from tq.client.flow import Breaker, Concurrency, Debounce, Rate
    from tq.client.info import Restarted, TaskInfo
    from tq.client.sync.client import Client
    from tq.client.sync.client import Client as TaskQueueClient
    from tq.client.task import Task
    from tq.errors import (
        AuthenticationFailed,
        BadRequest,
        BrokerUnavailable,
        InvalidStatus,
        LeaseLost,
        NamespaceNotFound,
        NoReply,
        NotLeader,
        Outcome,
        OutcomeUnknown,
        PayloadTooLarge,
        PermissionDenied,
        ProtocolError,
        QueueFull,
        RateLimited,
        Rejected,
        ScheduleNotFound,
        TaskFailed,
        TaskNotFound,
        TooManyConnections,
        TqError,
        Unsupported,
    )
    from tq.model.retry import RetryPolicy
    from tq.model.task import Cause, Priority, State

    __version__: str

_EXPORTS = {
    "App": "tq.app.app:App",
    "Retry": "tq.app.tasks.options:Retry",
    "Breaker": "tq.client.flow:Breaker",
    "Concurrency": "tq.client.flow:Concurrency",
    "Debounce": "tq.client.flow:Debounce",
    "Rate": "tq.client.flow:Rate",
    "Snooze": "tq.app.control:Snooze",
    "RetryLater": "tq.app.control:RetryLater",
    "Fatal": "tq.app.control:Fatal",
    "Stopped": "tq.app.control:Stopped",
    "Suspended": "tq.app.control:Suspended",
    "if_uncaught": "tq.app.control:if_uncaught",
    "in_task": "tq.app.context:in_task",
    "Encryption": "tq.app.values.encryption:Encryption",
    "DecryptionFailed": "tq.app.values.encryption:DecryptionFailed",
    "Offload": "tq.app.values.offload:Offload",
    "OffloadFailed": "tq.app.values.object_store:OffloadFailed",
    "current": "tq.app.context:current",
    "Handle": "tq.app.sending.handle:Handle",
    "Message": "tq.app.message:Message",
    "Restarted": "tq.client.info:Restarted",
    "Signature": "tq.app.tasks.workflows:Signature",
    "Workflow": "tq.app.tasks.workflows:Workflow",
    "chain": "tq.app.tasks.workflows:chain",
    "group": "tq.app.tasks.workflows:group",
    "AsyncClient": "tq.client.aio.client:AsyncClient",
    "Client": "tq.client.sync.client:Client",
    "TaskQueueAsyncClient": "tq.client.aio.client:AsyncClient",
    "TaskQueueClient": "tq.client.sync.client:Client",
    "Task": "tq.client.task:Task",
    "TaskInfo": "tq.client.info:TaskInfo",
    "Cause": "tq.model.task:Cause",
    "Priority": "tq.model.task:Priority",
    "State": "tq.model.task:State",
    "RetryPolicy": "tq.model.retry:RetryPolicy",
    "__version__": "tq.version:VERSION",
}
"""The location of each exported name, as module:attribute.

The other names in `__all__` are in `tq.errors`.
"""

__all__ = [
    "App",
    "AsyncClient",
    "AuthenticationFailed",
    "BadRequest",
    "Breaker",
    "BrokerUnavailable",
    "Cause",
    "Client",
    "Concurrency",
    "Debounce",
    "DecryptionFailed",
    "Encryption",
    "Fatal",
    "Handle",
    "InvalidStatus",
    "LeaseLost",
    "Message",
    "NoReply",
    "NotLeader",
    "Offload",
    "OffloadFailed",
    "Outcome",
    "OutcomeUnknown",
    "PayloadTooLarge",
    "PermissionDenied",
    "Priority",
    "ProtocolError",
    "QueueFull",
    "Rate",
    "RateLimited",
    "Rejected",
    "Restarted",
    "Retry",
    "RetryLater",
    "RetryPolicy",
    "ScheduleNotFound",
    "NamespaceNotFound",
    "Signature",
    "Snooze",
    "State",
    "Stopped",
    "Suspended",
    "Task",
    "TaskFailed",
    "TaskInfo",
    "TaskNotFound",
    "TaskQueueAsyncClient",
    "TaskQueueClient",
    "TooManyConnections",
    "TqError",
    "Unsupported",
    "Workflow",
    "__version__",
    "chain",
    "current",
    "group",
    "if_uncaught",
    "in_task",
]


def __getattr__(name: str) -> object:
    """Import a public name on first use and cache it (PEP 562)."""
    if name not in __all__:
        raise AttributeError(f"module 'tq' has no attribute {name!r}")
    module, _, attribute = _EXPORTS.get(name, f"tq.errors:{name}").partition(":")
    value = getattr(import_module(module), attribute)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(set(globals()) | set(__all__))
