"""The type of the request tables that the engine's components export and `NativeBackend` merges."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from tq.broker.backend import Peer, ReplyCallback
from tq.messages import Request

HandlerTable: TypeAlias = dict[type[Request], Callable[[Peer, Any, ReplyCallback], None]]
