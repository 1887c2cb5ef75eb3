"""Reads chosen variables from a `.env` file, by the rules of Rust's dotenv crates.

The first assignment of a name counts. `${NAME}` and `$NAME` are expanded, except in single quotes.
"""

import io
import os
import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from tq.config.collected import read_text
from tq.config.problems import ConfigProblems, Place, problem_at
from tq.config.values import TEXT_CHARS_MAX, InvalidSetting, expand_variables
from tq.installation import install_extra
from tq.telemetry.logs import get_logger

_BARE_OR_ESCAPED = re.compile(r"\\\$\{?|\$([A-Za-z_][A-Za-z0-9_]*)")


class Variable(NamedTuple):
    text: str
    place: Place


class _Statement(NamedTuple):
    """One statement of a `.env` file. `name` is empty and `value` is None if it is not an assignment."""

    name: str
    value: str | None
    source: str
    place: Place


def read_env_file(file: str, names: Collection[str], env: Mapping[str, str]) -> dict[str, Variable]:
    """Return the variables among `names` that the file sets, if it exists. References see `env` first.

    Other programs share the file, so only mistakes that affect `names` raise ConfigProblems.
    """
    if not os.path.exists(file) or os.path.isdir(file):  # a virtual environment may have this name
        return {}
    known, found, problems = dict(env), dict[str, Variable](), []
    suspects: dict[str, Place] = {}
    for statement in _statements(file):
        name, place = statement.name, statement.place
        if name not in names:
            if meant := _meant(statement, names):
                suspects.setdefault(meant, place)
                continue
        elif name in found:
            text = f"{place}: {name} is set again; as in StackDuck, line {found[name].place.line} counts"
            get_logger("config").warning("variable_repeated", text, variable=name)
            continue
        try:
            value = _expanded(statement, known)
        except InvalidSetting as error:
            if name in names:
                problems.append(problem_at(place, name, error.text, error.remedy))
            continue
        known.setdefault(name, value)
        if name in names:
            found[name] = Variable(value, place)
    for name in suspects.keys() - found.keys():
        remedy = f"write {name}=value on a line of its own, and close every quote"
        problems.append(problem_at(suspects[name], name, "cannot be read", remedy))
    if problems:
        raise ConfigProblems(problems)
    return found


def _statements(file: str) -> Iterator[_Statement]:
    try:
        from dotenv.parser import parse_stream
    except ImportError as error:
        remedy = install_extra("stackduck")
        raise ConfigProblems([problem_at(Place(file), "", "python-dotenv is missing", remedy)]) from error
    for key, value, original, _ in parse_stream(io.StringIO(read_text(file), newline=None)):
        source = original.string.lstrip()
        line = original.line + original.string.removesuffix(source).count("\n")
        if source and not source.startswith("#"):
            yield _Statement("" if value is None else key or "", value, source, Place(file, line, 1))


def _meant(statement: _Statement, names: Collection[str]) -> str:
    """Return the variable among `names` that a malformed statement seems meant to set, if any.

    Ignoring the statement would select a default.
    """
    text = statement.name or statement.source
    if statement.name and "\n" in (statement.value or ""):  # a stray quote may have swallowed later lines
        text = statement.source
    return next((name for name in names if re.search(rf"(?ai)(?<![\w{{$]){name}\b", text)), "")


def _expanded(statement: _Statement, known: Mapping[str, str]) -> str:
    """Return a statement's value with its references expanded. Raises InvalidSetting."""
    value = statement.value or ""
    if statement.source.partition("=")[2].lstrip().startswith("'"):
        return value

    def braced(match: re.Match[str]) -> str:
        if match[1] is None:
            return "$${" if match[0].endswith("{") else "$"
        return f"${{{match[1]}}}" if match[1] in known else match[0]

    if len(value) <= TEXT_CHARS_MAX:
        value = expand_variables(_BARE_OR_ESCAPED.sub(braced, value), known)
    if len(value) > TEXT_CHARS_MAX:
        raise InvalidSetting(f"found {len(value)} characters", f"expected at most {TEXT_CHARS_MAX}")
    return value
