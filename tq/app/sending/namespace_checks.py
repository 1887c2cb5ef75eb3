"""Checks for a request that combines several Apps, of which only one sends it."""

from typing import NamedTuple, Protocol

from tq.app.hints import warn_once
from tq.app.values.encryption import Encryption, can_decrypt
from tq.app.values.offload import Offload, is_same_store
from tq.app.values.stored import ValueOwner
from tq.errors import BadRequest


class Destination(NamedTuple):
    """Where an App sends, as far as that is known without connecting.

    namespace: empty if an API key selects it, or if no address has been given anywhere.
    is_named: the namespace is in the address's path.
    is_own: the address is meant for this App. Otherwise it is the process's default.
    """

    namespace: str = ""
    is_named: bool = False
    is_own: bool = False

    @property
    def is_explicit(self) -> bool:
        """Whether the App's tasks belong in this namespace only."""
        return self.is_named and self.is_own


class Origin(ValueOwner, Protocol):
    """The App's settings that decide where its tasks go, and who can read them."""

    @property
    def destination(self) -> Destination: ...


def check_task(sender: Origin, owner: Origin, task_type: str, sent_with: str) -> None:
    """Raise BadRequest if a task belongs in another namespace than the sender's, and warn if it may.

    owner: the task's App.
    sent_with: names the task or method that sends it.
    """
    if owner is not sender:
        _check_namespace(sender.destination, owner.destination, task_type, sent_with)
        _warn_about_keys(sender.encryption, owner.encryption, task_type, sent_with)
        _warn_about_stores(sender.offload, owner.offload, task_type, sent_with)


def check_reference(sender: Origin, owner: Origin, what: str) -> None:
    """Raise BadRequest if `what`, an existing task of `owner`, is outside the sender's namespace."""
    if owner is sender:
        return
    here, there = sender.destination, owner.destination
    if here.namespace and there.namespace and here.namespace != there.namespace:
        raise BadRequest(
            f"{what} is in the namespace {there.namespace!r}, which a task in {here.namespace!r} cannot "
            "refer to"
        )


def _check_namespace(sent: Destination, own: Destination, task_type: str, sent_with: str) -> None:
    if own.namespace in ("", sent.namespace) or not (own.is_named or sent.is_named):
        return
    if not sent.namespace:
        warn_once(
            f"{task_type} belongs to the namespace {own.namespace!r}, but is sent with {sent_with}, whose "
            "App names none; add the namespace to that App's address, so that tq can compare them"
        )
        return
    problem = (
        f"{task_type} belongs to the namespace {own.namespace!r}, but {sent_with} sends it to "
        f"{sent.namespace!r}; to run it in {own.namespace!r}, send it separately with its own .send()"
    )
    if own.is_explicit:
        raise BadRequest(problem)
    warn_once(problem)  # its App may be a library's, whose tasks run wherever they are used


def _warn_about_keys(sent: Encryption | None, own: Encryption | None, task_type: str, sent_with: str) -> None:
    """Warn if two Apps have different encryption keys.

    Using the sender's keys instead would make the task unreadable for its own App's workers.
    """
    if sent is None and own is None:
        return
    if own is None:
        problem = f"only the App of {sent_with} has encryption, so the broker sees {task_type}'s values"
    elif sent is None:
        problem = f"only the App of {task_type} has encryption, so the other cannot read its result"
    elif can_decrypt(own, sent) and can_decrypt(sent, own):
        return
    else:
        problem = "their Apps have different encryption keys, so one cannot read the other's results"
    warn_once(f"{task_type} is sent with {sent_with}, but {problem}; give both Apps the same keys")


def _warn_about_stores(sent: Offload | None, own: Offload | None, task_type: str, sent_with: str) -> None:
    if sent is own or (sent is not None and own is not None and is_same_store(sent, own)):
        return
    warn_once(
        f"{task_type} is sent with {sent_with}, but their Apps do not offload to the same store, so one"
        " cannot read the other's large results; give both Apps the same tq.Offload"
    )
