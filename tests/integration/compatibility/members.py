"""Finds the members of public classes that look public but are not in the manual. Runs on releases too."""

from __future__ import annotations

import inspect
import re
from typing import Any

from tests.integration.compatibility import surface


def undocumented(reference: dict[str, Any]) -> dict[str, set[str]]:
    """Map each class of the API page to its members that have neither an underscore nor documentation.

    `reference` holds the globals of the script that writes that page.
    """
    entries = {name: reference["resolve"](name) for name in reference["ENTRIES"]}
    classes = {name: value for name, value in entries.items() if inspect.isclass(value)}
    found = {}
    for name, model in classes.items():
        bases = [other for other, base in classes.items() if base in model.__mro__]
        text = "\n".join(block for base in bases for block in reference["entry"](base))
        hidden = {
            each for base in bases for each in reference["INTERNAL"].get(base.rpartition(".")[2], "").split()
        }
        declared = reference["members_of"](model)
        # The page lists what a class declares. It describes instance attributes in the class's docstring.
        found[name] = {
            member
            for member in surface.member_names(model)
            if member in hidden or not (member in declared or re.search(rf"\b{member}\b", text))
        }
    return {
        name: members for name, members in found.items() if members and name not in reference["SUMMARIES"]
    }
