"""What `@app.external` returns: a sender of a task that a TypeScript worker runs.

Such a worker has no signature to bind a call with, so every argument is sent by keyword, defaults included.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NoReturn, Unpack

from tq.app.hints import warn_once
from tq.app.tasks.definition import Definition
from tq.app.tasks.function import Sender, TaskFunction
from tq.app.tasks.options import OptionChanges
from tq.app.tasks.workflows import Build, Signature
from tq.app.values.classes import ValueTypes
from tq.app.values.serialization import unpack_result
from tq.app.values.typed import convert_value
from tq.errors import BadRequest
from tq.messages.workflows import AS_ARGUMENT
from tq.model.metadata import INPUT_NAME, with_entries
from tq.workflows.tree import Call


def external_definition(definition: Definition) -> Definition:
    """Return the definition of a task that a TypeScript worker runs.

    Raises BadRequest for a parameter that has no name to be sent under.
    """
    for each in definition.signature.parameters.values():
        if each.kind in (each.POSITIONAL_ONLY, each.VAR_POSITIONAL):
            raise BadRequest(
                f"task {definition.name!r}: an external task is sent with keywords, so it cannot have the"
                f" positional parameter {each.name!r}"
            )
    if definition.encryption is not None:
        warn_once(
            f"{definition.name} is external, but its App encrypts arguments, which a TypeScript worker cannot"
            " read; declare it on an App without encryption"
        )
    return replace(definition, is_external=True)


class ExternalSender[**P, R](Sender[P, R]):
    def options(self, **changes: Unpack[OptionChanges]) -> Sender[P, R]:
        return ExternalSender(self._connection, self._definition, self._options.merged(changes))

    def _unpacker(self) -> Callable[[bytes, ValueTypes], object]:
        return lambda data, types: convert_value(
            self._definition.result_hint, unpack_result(data, types), types
        )

    def _serialize(
        self, args: Sequence[object], kwargs: dict[str, object], *, is_complete: bool = True
    ) -> bytes:
        self._definition.check_call(args, kwargs)
        return super()._serialize((), self._keywords(args, kwargs), is_complete=False)

    def _signature(
        self, args: Sequence[object], kwargs: dict[str, object], *, takes_input: bool
    ) -> Signature[R]:
        """Serialize a call of an external task for a workflow.

        A previous result is the handler's `ctx.previous`, and also a first argument that is left out.
        """
        if not takes_input:
            return super()._signature(args, kwargs, takes_input=False)
        definition, target = self._definition, self._own_target()
        signature: _ExternalSignature[R]
        if definition.call_problem(len(args) + 1, kwargs):
            return _ExternalSignature(target, args, kwargs, self._serialize(args, kwargs), takes_input=False)
        keywords = self._keywords((None, *args), kwargs)
        del keywords[first := next(iter(definition.signature.parameters))]
        payload = super()._serialize((), keywords, is_complete=False)
        alone = payload if definition.call_problem(len(args), kwargs) else self._serialize(args, kwargs)
        signature = _ExternalSignature(target, args, kwargs, alone, takes_input=True)
        signature.with_input = first, Signature(target, args, kwargs, payload, takes_input=True)
        return signature

    def _keywords(self, args: Sequence[object], kwargs: dict[str, object]) -> dict[str, object]:
        parameters = self._definition.signature.parameters
        defaults = {name: each.default for name, each in parameters.items() if each.default is not each.empty}
        return {**defaults, **dict(zip(parameters, args, strict=False)), **kwargs}


class ExternalFunction[**P, R](ExternalSender[P, R], TaskFunction[P, R, R]):
    def __call__(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        raise TypeError(f"{self.name} is external, so it cannot run in this process; use send or ctx.call")


class _ExternalSignature[R](Signature[R]):
    """A call of an external task, for use in a workflow.

    with_input: the parameter that a previous result stands for, and the call without it.
    """

    with_input: tuple[str, Signature[R]] | None = None

    def _node(self, build: Build, *, has_input: bool) -> Call:
        if not has_input or self.with_input is None:
            call = super()._node(build, has_input=False)
            return call._replace(input_mode=AS_ARGUMENT) if has_input else call
        name, signature = self.with_input
        call = signature._node(build, has_input=True)
        return call._replace(task=with_entries(call.task, {INPUT_NAME: name}))
