"""Which namespace an outbox row is for, and whether a relay may submit it.

A row holds one of three labels:

- The name of a namespace.
- `key:` and a digest, if only an API key selects the namespace and the broker could not be asked which.
  It is for a relay that selects its namespace with the same key.
- Nothing, in some rows that Django's outbox has stored. It is for `default`, or for a relay that selects its
  namespace by key.
"""

import hashlib
import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from tq import App, Client, TqError
from tq.app.framework.sending import Prepared
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.model.parsing import namespace_in

ASK_TIMEOUT_S = 0.9
ASK_AGAIN_S = 30.0
"""How long a writer waits to ask the broker for its namespace again, after failing to reach it.

Each question delays a transaction.
"""
_KEY_PREFIX = "key:"
_DIGEST_CHARS = 8


class Selection(NamedTuple):
    """The settings by which an App selects its namespace. `named` is the path of its address."""

    named: str
    api_key: str | None

    @classmethod
    def of(cls, app: App) -> Selection:
        settings = app.dialing()
        return cls(namespace_in(settings["addresses"]), settings["api_key"])

    @property
    def namespace(self) -> str:
        """The selected namespace, or an empty string if only the broker can tell."""
        return self.named or ("" if self.api_key else DEFAULT_NAMESPACE)

    @property
    def label(self) -> str:
        """The namespace label for outbox rows, as far as it is known without asking the broker."""
        if self.namespace or not self.api_key:
            return self.namespace
        return _KEY_PREFIX + hashlib.sha256(self.api_key.encode()).hexdigest()[:_DIGEST_CHARS]

    def accepts(self, label: str, namespace: str) -> bool:
        """Whether a relay with this selection, which has led to `namespace`, may submit a row."""
        if not label:
            return not self.named or namespace == DEFAULT_NAMESPACE
        return label in (namespace, self.label)


def owner_of(call: Prepared[Any], sender: App) -> App:
    """Return the App whose namespace a call's row is for.

    That is the sender, unless the call's own App selects a namespace by name or by a different key. Where a
    key is involved, only the broker can tell whether the two differ.
    """
    other = call.connection and call.connection.owner
    if other is sender or not isinstance(other, App) or not other._connection.destination.is_own:
        return sender
    selection = Selection.of(other)
    return other if any(selection) and selection != Selection.of(sender) else sender


_labels: WeakKeyDictionary[Client, tuple[str, float]] = WeakKeyDictionary()
"""The cached namespace label of each client, and when to ask the broker for a better one.

An App whose settings change has a new client.
"""


def label_for(app: App, ask: Callable[..., str]) -> str:
    """Return the label that records, in an App's new outbox rows, which namespace they are for.

    ask: a client's `namespace`. It is called only if a key selects the namespace, and until it has answered.
    """
    client = app.client
    if client not in _labels:
        selection = Selection.of(app)
        _labels[client] = selection.label, math.inf if selection.namespace else -math.inf
    label, ask_at_s = _labels[client]
    if time.monotonic() >= ask_at_s:
        try:
            label, ask_at_s = ask(call_timeout=ASK_TIMEOUT_S), math.inf
        except TqError:
            ask_at_s = time.monotonic() + ASK_AGAIN_S
        _labels[client] = label, ask_at_s
    return label


def describe(label: str) -> str:
    """Describe the namespace that a row's label stands for, and which relay would submit the row."""
    if label.startswith(_KEY_PREFIX):
        return (
            f"the namespace of another API key ({label}); run a relay with that key and no namespace in its "
            "address"
        )
    if not label:
        return f"{DEFAULT_NAMESPACE!r}, or name none; run a relay with no namespace in its address"
    return f"the namespace {label!r}; run a relay there"
