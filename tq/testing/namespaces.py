"""Keeps a test under `tq_app` to one namespace, because all its Apps share the broker's tasks and keys."""

import pytest

from tq.app.hints import warn_once
from tq.app.running import RUNNING
from tq.app.sending.connection import AppConnection
from tq.client.environment import DEFAULT_BROKER
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.model.parsing import namespace_in

REFUSAL = (
    "under tq_app, the test's one namespace is at tq_app.address, without a path; "
    "to use several namespaces, use the tq_broker fixture alone"
)


class SingleNamespace:
    """The namespace of the Apps that a test has used."""

    def __init__(self) -> None:
        self._name = ""
        self._selectors: set[str] = set()
        """The names and, for Apps that have none, the API keys."""
        self._conflict = ""

    def name(self) -> str:
        return self._name or DEFAULT_NAMESPACE

    def admit(self, connection: AppConnection) -> None:
        """Fail the test if the App is in another namespace than an earlier one."""
        settings = connection.dialing()
        if settings["addresses"] == DEFAULT_BROKER and RUNNING.get(None) is not None:
            return  # in a task, an App without an address follows the worker
        api_key = settings["api_key"] or ""
        name = namespace_in(settings["addresses"]) or ("" if api_key else DEFAULT_NAMESPACE)
        if name and self._name not in ("", name):
            self._conflict = (
                f"this test uses Apps in the namespaces {self._name!r} and {name!r}, but tq_app has only "
                "one, where their tasks and unique keys would mix; test each App on its own, or connect them "
                "to the tq_broker fixture"
            )
            self.check()
        self._name = self._name or name
        self._selectors.add(name or api_key)
        if len(self._selectors) > 1:
            warn_once(
                "tq_app cannot tell which namespace an API key selects, and runs all Apps in one; "
                "if they are in different namespaces, name those in their addresses"
            )

    def check(self) -> None:
        """Fail the test after a conflict, even if it was caught as the error of a task."""
        if self._conflict:
            pytest.fail(self._conflict)
