"""Reads the fields of records: dataclasses, attrs classes, pydantic models, NamedTuples and TypedDicts."""

import inspect
from dataclasses import fields, is_dataclass
from typing import Annotated, Any, NamedTuple, NotRequired, Required, get_origin

from tq.app.values.annotations import signature_of
from tq.app.values.generics import field_hints

NO_DEFAULT = inspect.Parameter.empty
_MARKS = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_validator__", "_fields", "__optional_keys__")


class Member(NamedTuple):
    """The description of one parameter of a task, or one field of a record."""

    hint: Any
    is_optional: bool = False
    default: object = NO_DEFAULT


def is_record(hint: Any) -> bool:
    return isinstance(cls := get_origin(hint) or hint, type) and any(hasattr(cls, mark) for mark in _MARKS)


def is_typed_dict(hint: Any) -> bool:
    """Whether a hint is a TypedDict, including a generic one or one of typing_extensions."""
    return hasattr(get_origin(hint) or hint, "__optional_keys__")


def members_of(hint: Any, *, is_input: bool) -> dict[str, Member] | None:
    """Return the fields of a record, or None for any other annotation.

    is_input: give the keys that JSON has for its constructor, instead of the names of the attributes.
    """
    cls = get_origin(hint) or hint
    if not is_record(cls):
        return None
    if is_typed_dict(cls):
        # Postponed annotations hide NotRequired from the class.
        return {
            name: Member(
                each,
                get_origin(each) is NotRequired
                or (name in cls.__optional_keys__ and get_origin(each) is not Required),
            )
            for name, each in field_hints(hint).items()
        }
    if isinstance(model_fields := getattr(cls, "model_fields", None), dict):
        return {
            _input_name(name, field) if is_input else name: Member(
                _annotation_of(field), is_input and not field.is_required(), field.default
            )
            for name, field in model_fields.items()
        }
    hints = field_hints(hint)
    attributes = fields(cls) if is_dataclass(cls) else getattr(cls, "__attrs_attrs__", None)
    if attributes is not None and not is_input:  # its constructor may take other names, or fewer
        return {each.name: Member(hints.get(each.name, Any)) for each in attributes}
    hints |= {alias: hints.get(name, Any) for name, alias in _constructor_aliases(cls).items() if alias}
    return {
        name: Member(hints.get(name, Any), is_input and each.default is not NO_DEFAULT, each.default)
        for name, each in signature_of(cls).parameters.items()
    }


def hints_by_key(hint: Any) -> dict[str, Any]:
    """Return a record's annotations under each key that JSON may have for them. Empty for anything else."""
    members = (members_of(hint, is_input=False) or {}) | (members_of(hint, is_input=True) or {})
    hints = {key: member.hint for key, member in members.items()}
    for name, field in getattr(get_origin(hint) or hint, "__pydantic_fields__", {}).items():
        keys = (field.validation_alias, *getattr(field.validation_alias, "choices", ()))
        hints |= {key: hints.get(name, Any) for key in keys if isinstance(key, str)}
    return hints


def is_root_model(hint: Any) -> bool:
    return bool(getattr(hint, "__pydantic_root_model__", False))


def _annotation_of(field: Any) -> Any:
    """Return a pydantic field's annotation, with the metadata of its `Annotated`."""
    return Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation


def _constructor_aliases(cls: type) -> dict[str, str | None]:
    """Return the parameter for each field of an attrs class or a pydantic dataclass."""
    named = {each.name: each for each in getattr(cls, "__attrs_attrs__", ())}
    named |= getattr(cls, "__pydantic_fields__", {})
    return {name: getattr(field, "alias", None) for name, field in named.items()}


def _input_name(name: str, field: Any) -> str:
    return field.validation_alias if isinstance(field.validation_alias, str) else name
