"""The functions that `tq_app.stub` runs in place of tasks."""

import inspect
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import wraps
from typing import Any

from tq.app.app import App
from tq.app.sending.connection import apps_with_tasks
from tq.app.tasks.definition import Definition

type Served = tuple[App, Definition]


class Stubs:
    def __init__(self) -> None:
        self._functions: dict[str, Callable[..., Any]] = {}
        self._replacements: dict[tuple[Definition, int], Definition] = {}
        self._unknown = App()
        """An App that holds the stubs of the task names which no App of the test declares."""
        self._failures: list[BaseException] = []

    @property
    def has_failed(self) -> bool:
        """Whether an assertion in a stub has failed, and the test has not been told."""
        return bool(self._failures)

    def raise_failure(self, *, is_final: bool) -> None:
        """Raise the first failed assertion of a stub, if any. is_final: the test itself gets it."""
        if self._failures:
            failure = self._failures[0]
            if is_final:
                self._failures.clear()
            raise failure

    def add(self, name: str, function: Callable[..., Any]) -> None:
        self._functions[name] = function
        self._replacements.clear()

    def apply(self, registry: dict[str, Served], apps: Iterable[App]) -> dict[str, Served]:
        """Return the registry with each stub under its task's name and aliases."""
        if not self._functions:
            return registry
        known = {each.name: (app, each) for app in apps for each in app.externals} | registry
        for name, function in self._functions.items():
            app, definition = known.get(name) or (self._unknown, self._definition_of_unknown(name))
            if (key := (definition, id(function))) not in self._replacements:
                self._replacements[key] = _with_function(definition, function, self._failures)
            for each in (definition.name, *definition.aliases):
                registry[each] = app, self._replacements[key]
        return registry

    def replaces(self, definition: Definition) -> bool:
        return definition.name in self._functions

    def check_names(self, sent: Callable[[], Iterable[str]]) -> None:
        """Raise LookupError for a stub that can replace nothing, because the real task has run instead."""
        if not self._functions:
            return
        apps = [app for app in apps_with_tasks() if isinstance(app, App) and app is not self._unknown]
        declared = {
            name for app in apps for name in (*app.registry(), *(each.name for each in app.externals))
        }
        if names := self._functions.keys() - declared - set(sent()):
            raise LookupError(f"no task has the name of the stub {min(names)!r}; correct the name")

    def _definition_of_unknown(self, name: str) -> Definition:
        if name not in self._unknown.registry():
            self._unknown.task(name=name)(lambda *args, **kwargs: None)
        return self._unknown.registry()[name]


def _with_function(
    definition: Definition, function: Callable[..., Any], failures: list[BaseException]
) -> Definition:
    """Return a definition that calls a stub, with the task's signature, to decode its arguments."""
    is_coroutine = inspect.iscoroutinefunction(function)

    async def finish(running: Awaitable[object]) -> object:
        with _noting_assertions(failures):
            return _unless_unset(await running)

    async def call_async(*args: object, **kwargs: object) -> object:
        return await finish(function(*args, **kwargs))

    def call(*args: object, **kwargs: object) -> object:
        with _noting_assertions(failures):
            result = function(*args, **kwargs)
        return finish(result) if inspect.iscoroutine(result) else _unless_unset(result)

    stub: Any = wraps(definition.function)(call_async if is_coroutine else call)
    stub.__signature__ = definition.signature
    return replace(definition, function=stub, is_coroutine=is_coroutine, is_external=False)


@contextmanager
def _noting_assertions(failures: list[BaseException]) -> Iterator[None]:
    """Keep a failed assertion for the test, since the task would only be retried."""
    import pytest  # deferred: only the fixture runs stubs

    kinds = (AssertionError, pytest.fail.Exception)
    try:
        yield
    except BaseException as error:
        if isinstance(error, kinds) or (isinstance(error, BaseExceptionGroup) and error.subgroup(kinds)):
            failures.append(error)
        raise


def _unless_unset(result: object) -> object:
    """Return a stub's result, or None in place of the mock that a mock returns by default."""
    is_mock = isinstance(result, getattr(sys.modules.get("unittest.mock"), "NonCallableMock", ()))
    return None if is_mock and vars(result).get("_mock_new_name") == "()" else result
