"""Builds an encoder and a JSON Schema from one table of fields."""

from collections.abc import Callable, Mapping
from itertools import accumulate
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeAlias

Document: TypeAlias = dict[str, object]
Converter: TypeAlias = Callable[[Any], object]


_REQUIRED = object()


class JsonType(NamedTuple):
    """The schema of a JSON value, and how to obtain it from a Python value.

    encode: None if the Python value is already valid JSON.
    definitions: the named schemas that `schema` refers to, at any depth.
    is_null_if_empty: set by `or_null`.
    """

    schema: Document
    encode: Converter | None = None
    definitions: Mapping[str, Document] = {}
    is_null_if_empty: bool = False


class Field(NamedTuple):
    """One key of a JSON object.

    source: an attribute path, or a function of the whole object. The default is the attribute `name`.
    None leaves the key to the caller of the encoder.
    default: what a client should assume if the key is absent, as it may be in an older broker's reply.
    only_if: an attribute path. The key is left out if any step of it is zero, empty or None.
    Or a function of the whole object, whose result decides likewise.
    """

    name: str
    type: JsonType | View[Any]
    source: str | Converter | None = ""
    description: str = ""
    default: object = _REQUIRED
    only_if: str | Converter = ""


class View[T]:
    """The JSON object that represents a `T`. It can be the type of a field in another view.

    name: the schema's name in OpenAPI, which generated clients use as a class name.
    """

    is_null_if_empty = False

    def __init__(self, name: str, *fields: Field, description: str = "") -> None:
        self.name = name
        self.fields = fields
        self.encode: Callable[[T], Document] = _compile(name, fields)
        self.schema = reference(name)
        self.definitions = {name: _object_schema(name, fields, description)}
        for field in fields:
            self.definitions.update(field.type.definitions)

    def encode_values(self: View[SimpleNamespace], **values: object) -> Document:
        """Encode the object from separately given values, instead of reading them from one reply."""
        return self.encode(SimpleNamespace(**values))


def reference(name: str) -> Document:
    return {"$ref": f"#/components/schemas/{name}"}


def array(item: JsonType | View[Any]) -> JsonType:
    assert not item.is_null_if_empty, "only a field can be `or_null`"
    encode_item = item.encode
    encode = list if encode_item is None else lambda values: list(map(encode_item, values)) if values else []
    return JsonType({"items": item.schema, "type": "array"}, encode, item.definitions)


def nullable(base: JsonType) -> JsonType:
    """A type whose source or converter may give None."""
    return base._replace(schema={"anyOf": [base.schema, {"type": "null"}]})


def or_null(base: JsonType | View[Any]) -> JsonType:
    """A type that is null if its source is zero, empty or None."""
    return nullable(JsonType(base.schema, base.encode, base.definitions, is_null_if_empty=True))


def itself[T](source: T) -> T:
    """Return the argument. As a field's `source`, it makes a nested view read the same object."""
    return source


def _object_schema(name: str, fields: tuple[Field, ...], description: str) -> Document:
    schema: Document = {
        "properties": {field.name: _field_schema(field) for field in fields},
        "required": [field.name for field in fields if field.default is _REQUIRED],
        "title": name,
        "type": "object",
    }
    return {"description": description, **schema} if description else schema


def _field_schema(field: Field) -> Document:
    schema: dict[str, Any] = dict(field.type.schema)
    if "$ref" not in schema.get("anyOf", [schema])[0]:
        schema["title"] = field.name.replace("_", " ").title()
    if field.description:
        schema["description"] = field.description
    if field.default is not _REQUIRED:
        schema["default"] = field.default
    return schema


def _compile(name: str, fields: tuple[Field, ...]) -> Callable[[Any], Document]:
    """Generate a function that builds the object in one expression, as `dataclasses` generates methods.

    A loop would add work for every field, and a page of tasks has thousands of them.
    """
    functions: dict[str, Any] = {}

    def call(function: Converter | None, argument: str) -> str:
        if function is None:
            return argument
        alias = f"function_{len(functions)}"
        functions[alias] = function
        return f"{alias}({argument})"

    items, statements = [], []
    for field in fields:
        if field.source is None:
            continue
        source, encode = field.source or field.name, field.type.encode
        read = f"source.{source}" if isinstance(source, str) else call(source, "source")
        if not isinstance(field.only_if, str):
            statements.append(
                f"if {call(field.only_if, 'source')}: document[{field.name!r}] = {call(encode, read)}"
            )
        elif field.only_if:
            steps = accumulate(field.only_if.split("."), "{}.{}".format)
            condition = " and ".join(f"source.{step}" for step in steps)
            statements.append(f"if {condition}: document[{field.name!r}] = {call(encode, read)}")
        elif field.type.is_null_if_empty:
            items.append(f"{field.name!r}: {call(encode, 'value')} if (value := {read}) else None")
        else:
            items.append(f"{field.name!r}: {call(encode, read)}")
    lines = ["def encode(source):", f"document = {{{', '.join(items)}}}", *statements, "return document"]
    exec(compile("\n    ".join(lines), f"<view {name}>", "exec"), functions)  # noqa: S102  only tq's own tables
    encoder: Callable[[Any], Document] = functions["encode"]
    return encoder
