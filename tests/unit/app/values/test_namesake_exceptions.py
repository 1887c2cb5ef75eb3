"""Which class a saved exception gets if several loaded classes have its name."""

from functools import partial

import pytest

from tq.app.values import exception_names
from tq.app.values.exceptions import pack_exception, unpack_exception
from tq.app.values.serialization import STANDARD_TYPES
from tq.errors import BadRequest


@pytest.fixture
def define(request):
    """Define a class anew at each call, under a name that no other test uses."""
    name = f"make.<locals>.{request.node.name}"
    return lambda base=Exception: type("Refused", (base,), {"__qualname__": name})


def restored(error, given=None):
    return unpack_exception(pack_exception(error, STANDARD_TYPES)[0], STANDARD_TYPES, given)


def closure_over(value):
    return lambda: value


HOLDERS = {
    "argument": lambda cls: (print, (cls,), {}),
    "keyword": lambda cls: (print, (), {"error": cls()}),
    "closure": lambda cls: (closure_over(closure_over([cls])), (), {}),
    "default": lambda cls: (lambda error=cls: None, (), {}),
    "partial": lambda cls: (partial(print, cls), (), {}),
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_the_class_that_the_step_holds_is_restored(define, holder):
    classes = [define() for _ in range(3)]

    assert type(restored(classes[0](7), HOLDERS[holder](classes[1]))) is classes[1]


def test_otherwise_each_class_of_the_name_catches_the_error(define):
    classes = [define() for _ in range(3)]

    error = restored(classes[0](7))

    assert all(isinstance(error, cls) for cls in classes)
    assert (type(error).__name__, error.args) == ("Refused", (7,))


def test_a_common_subclass_is_no_candidate_for_the_next_error(define):
    classes = [define(), define()]

    errors = [restored(classes[0]()), restored(classes[0]())]

    assert type(errors[1]).__bases__ == tuple(reversed(classes))


def test_classes_without_a_common_subclass_are_refused(define):
    classes = [define(OSError), define(SyntaxError)]

    with pytest.raises(BadRequest, match=r"2 loaded exception classes .* top level of a module"):
        restored(classes[0]())


def test_too_many_classes_are_refused_unless_the_step_holds_one(define):
    classes = [define() for _ in range(exception_names.NAMESAKES_MAX + 1)]

    assert type(restored(classes[0](), classes[5:6])) is classes[5]
    with pytest.raises(BadRequest, match="top level of a module"):
        restored(classes[0]())
