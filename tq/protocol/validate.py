"""Validation of requests from any API, with errors that list every invalid field.

The first pass stops at the first error, since most requests have none. Only an invalid request is walked
again to collect the rest.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import cast

from tq.errors import BadRequest, TqError
from tq.messages import Request, Submit
from tq.model.task import TaskSpec
from tq.protocol.fields import Compound, Field, FieldError
from tq.protocol.schemas import request_schema

ERRORS_SHOWN_MAX = 50
"""Invalid fields listed in one error."""

_TASKS = request_schema(Submit).fields[0]


def check_request[R: Request](request: R) -> R:
    """Validate a request as the TCP decoder would, and return it normalized.

    Int subclasses become ints, lists become tuples and long error texts are truncated. Raises BadRequest,
    such as `limit: 2000 is out of range; 1 to 1000`, or PayloadTooLarge if size is the only problem.
    """
    record = request_schema(type(request))
    try:
        return cast(R, record.read(request))
    except FieldError:
        raise validation_error(record, request) from None


def check_tasks(tasks: Sequence[TaskSpec]) -> tuple[TaskSpec, ...]:
    """Validate the tasks of one submit. An id may repeat only if the whole task does."""
    try:
        return cast("tuple[TaskSpec, ...]", _TASKS.read(tasks))
    except FieldError:
        raise validation_error(_TASKS, tasks, inside="tasks") from None


def validation_error(field: Field, value: object, *, inside: str = "") -> TqError:
    """Build the error for an invalid value, listing up to ERRORS_SHOWN_MAX fields."""
    errors = [
        invalid.within(inside).error() for invalid in islice(_field_errors(field, value), ERRORS_SHOWN_MAX)
    ]
    classes = {type(error) for error in errors}
    cls = classes.pop() if len(classes) == 1 else BadRequest
    return cls("; ".join(error.text for error in errors))


def _field_errors(field: Field, value: object) -> Iterator[FieldError]:
    """Yield the errors of the value's elements or, if they are all valid, of the value itself."""
    try:
        field.read(value)
    except FieldError as invalid:
        whole = invalid.with_traceback(None)  # it would form a cycle with this frame, and keep the request
    else:
        return
    is_whole = True
    if isinstance(field, Compound):
        for place, part, held in field.parts(value):
            for inner in _field_errors(part, held):
                is_whole = False
                yield inner.within(place)
    if is_whole:
        yield whole
