"""The classes of a `TaskFailed` that is also an instance of the exception that failed its task."""

from abc import ABCMeta
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import BuiltinFunctionType, GetSetDescriptorType, MemberDescriptorType
from typing import Any

from tq.errors import TaskFailed

CLASSES_MAX = 1_024
"""The most classes that are cached.

A class that is defined in a function is new in each call, and must not be kept for ever.
"""
PLAIN_ATTRIBUTE = "_tq_failure"
LOST_ATTRIBUTE = "_tq_lost"
"""The attribute of a restored exception that maps each attribute it lacks to the reason."""
UNKNOWN_NAMES = "*"
"""The key, among a restored exception's lost attributes, for those whose names are lost too."""
SHARED_NAMES = ("status", "cause", "error", "text", "code", "outcome", "leader", "retry_after_ms")
"""The attributes of TaskFailed that the task's own exception overrides, if it has them."""
STAND_IN = "_tq_is_stand_in"
"""The attribute that marks a class which tq has made under another's name.

Restoring an exception by name must not find such a class.
"""
ARGS = vars(BaseException)["args"]


class Incomplete:
    """A base class for restored exceptions that lack some attributes.

    Reading a lost attribute does not give another value, such as the class's default.
    """

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        """Run no hook of the exception's class, which may register its subclasses."""

    def __getattribute__(self, name: str) -> Any:
        state = object.__getattribute__(self, "__dict__")
        if name not in state and name in state.get(LOST_ATTRIBUTE, ()):
            raise AttributeError(name)
        return super().__getattribute__(name)

    def __getattr__(self, name: str) -> Any:
        lost = vars(self).get(LOST_ATTRIBUTE, {})
        if name not in lost:
            # The class's own hook may raise anything, because what it delegates to was not saved.
            with suppress(Exception):
                return super().__getattr__(name)  # type: ignore[misc]
        causes = describe_lost({name: lost[name]} if name in lost else lost)
        raise AttributeError(f"the saved exception has no {name!r}: {causes}".removesuffix(": "))


class TypedFailure(Incomplete, Exception):
    """The first base of a `TaskFailed` that is also an instance of the task's own exception class.

    It hides the exception's members that would break tq's.
    """

    __eq__, __hash__, __setattr__ = Exception.__eq__, Exception.__hash__, Exception.__setattr__
    task_status, task_cause = TaskFailed.task_status, TaskFailed.task_cause
    task_error, task_text = TaskFailed.task_error, TaskFailed.task_text

    @property
    def _plain(self) -> TaskFailed:
        failure: TaskFailed = vars(self)[PLAIN_ATTRIBUTE]
        return failure

    @property
    def task_id(self) -> str:
        return self._plain.task_id

    def __bool__(self) -> bool:
        """Return True, because a `concurrent.futures.Future` does not raise a false exception."""
        return True

    def __str__(self) -> str:
        return self._plain.text

    def __repr__(self) -> str:
        return f"TaskFailed[{type(self).__bases__[1].__name__}]({self._plain.text!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._plain.__reduce__()


def describe_lost(lost: Mapping[str, str]) -> str:
    """Name the lost attributes, each with its cause."""
    labels = {UNKNOWN_NAMES: "its state"}
    return "; ".join(f"{labels.get(name, repr(name))} {cause}" for name, cause in lost.items())


@lru_cache(CLASSES_MAX)
def failure_class(cls: Any) -> Any:
    """Return a subclass of `cls` and TaskFailed. Raises TypeError."""
    names: dict[str, object] = {"__module__": TaskFailed.__module__}
    if not defines(cls, "text"):
        names["text"] = ""  # TaskFailed's property would hide the instance's attribute
    bases = (TypedFailure, TaskFailed) if cls is Exception else (TypedFailure, cls, TaskFailed)
    return _subclass(type(cls), TaskFailed.__name__, bases, names)


@lru_cache(CLASSES_MAX)
def incomplete_class(cls: Any) -> Any:
    """Return a subclass of `cls` and Incomplete that has the name of `cls`. Raises TypeError."""
    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, STAND_IN: True}
    return _subclass(type(cls), cls.__name__, (Incomplete, cls), names)


def common_subclass[E: BaseException](classes: Sequence[type[E]]) -> type[E]:
    """Return a subclass of several classes of one name, oldest first, with that name. Raises TypeError."""
    newest = classes[-1]
    names = {"__module__": newest.__module__, "__qualname__": newest.__qualname__, STAND_IN: True}
    return _subclass(type(newest), newest.__name__, tuple(reversed(classes)), names)


def _subclass(metaclass: type[type], name: str, bases: tuple[type, ...], names: dict[str, Any]) -> type:
    """Make a class without running code of its bases or of their metaclass."""
    if metaclass.mro is not type.mro:
        raise TypeError("a subclass would run the code of the metaclass")
    if issubclass(metaclass, ABCMeta):  # it must not share the caches of its base
        names = names | {"_abc_impl": vars(ABCMeta(name, (), {}))["_abc_impl"]}
    return type.__new__(metaclass, name, bases, names)


def defines(cls: type, name: str) -> bool:
    """Whether a class has an attribute. Unlike `hasattr`, this does not ask the metaclass."""
    return any(name in vars(base) for base in cls.__mro__)


def untyped[E: BaseException](error: E) -> E | TaskFailed:
    """Strip the task's own exception class from a `TaskFailed`. Return any other exception as it is.

    What tq does with an uncaught failure must not depend on the other task's exception.
    """
    if not isinstance(error, TypedFailure):
        return error
    marks = {name: value for name, value in vars(error).items() if name.startswith("_tq_")}
    del marks[PLAIN_ATTRIBUTE]
    marks.pop(LOST_ATTRIBUTE, None)
    vars(error._plain).update(marks)
    return error._plain


# The state of an instance


def allocate[E: BaseException](cls: type[E], args: tuple[object, ...]) -> E:
    """Create an instance with no Python code of the class. Raises TypeError."""
    base: Any = cls
    while not isinstance(vars(base).get("__new__"), BuiltinFunctionType):
        base = base.__base__
    # An extension type may require its arguments. OSError would choose a subclass by them.
    error: E = base.__new__(cls, *(() if base.__module__ == "builtins" else args))
    ARGS.__set__(error, args)
    return error


def attributes_of(error: BaseException) -> Iterator[tuple[str, object]]:
    """Yield what an exception holds, in its `__dict__` and outside it."""
    for name, field in _fields(type(error)).items():
        with suppress(AttributeError):
            value = field.__get__(error)
            # An unset C field reads as None, but setting it to None would change the message.
            if value is not None or "__slots__" in vars(field.__objclass__):
                yield name, value
    yield from vars(error).items()


def set_attributes(error: BaseException, values: Mapping[str, object]) -> None:
    fields = _fields(type(error))
    for name, value in values.items():
        if name in fields:
            with suppress(AttributeError, TypeError):  # read-only
                fields[name].__set__(error, value)
        else:
            vars(error)[name] = value


def copy_as[E: BaseException](cls: type[E], error: BaseException) -> E:
    """Return an instance of another class with the same arguments and attributes, but none of tq's marks."""
    copy = allocate(cls, ARGS.__get__(error))
    state = {name: value for name, value in attributes_of(error) if not name.startswith("_tq_")}
    set_attributes(copy, state)
    return copy


def _fields(cls: type) -> dict[str, Any]:
    """Return the descriptors of what is stored outside `__dict__`: slots, and C fields such as `errno`."""
    return {
        name: field
        for base in reversed(cls.__mro__)
        if base not in (object, BaseException, BaseExceptionGroup)
        for name, field in vars(base).items()
        if isinstance(field, MemberDescriptorType | GetSetDescriptorType) and not name.startswith("__")
    }
