"""Command-line flags for `tq-broker` and `tq-worker`, generated from the settings."""

import os
import sys
from argparse import SUPPRESS, ArgumentParser
from collections.abc import Sequence
from functools import reduce
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any

from tq.config.settings import Setting, flags_of, key_flags_of
from tq.config.values import Peers
from tq.model.credentials import hiding_stray_keys, mask_address, stray_keys


def add_flags(parser: ArgumentParser, model: type[Any], *, repeatable: tuple[str, ...] = ()) -> None:
    """Add the flags of the settings of `model`. The help lists only the declared ones.

    Values stay strings, or None if absent, so that `load_broker` and `load_worker` can report all errors
    together. A flag named in `repeatable` collects its values in a list.
    """
    defaults = model()
    for name, flag in flags_of(model).items():
        text = _help(flag.setting, reduce(getattr, flag.path, defaults))
        if flag.setting.switch:
            parser.add_argument(f"--{name}", action="store_const", const="true", help=text)
        else:
            action = "append" if name in repeatable else "store"
            parser.add_argument(f"--{name}", action=action, metavar=flag.setting.metavar, help=text)
    for name, flag in key_flags_of(model).items():
        # The same destination as the declared flag, so that the last one given counts.
        options: dict[str, Any] = {"dest": (flag.setting.flag or name).replace("-", "_"), "help": SUPPRESS}
        if flag.setting.switch:
            options |= {"action": "store_const", "const": "true"}
        elif isinstance(reduce(getattr, flag.path, defaults), bool):
            options |= {"nargs": "?", "const": "true"}
        elif flag.setting.flag in repeatable or isinstance(flag.setting.value_type, Peers):
            options["action"] = "append"
        parser.add_argument(f"--{name}", **options)


def parse_flags(parser: ArgumentParser, arguments: Sequence[str]) -> dict[str, Any]:
    """Like `parse_args`, but the error hides the values of unknown flags, such as a misspelled --api-key."""
    with hiding_stray_keys(arguments):
        flags, unknown = parser.parse_known_args(arguments)
        if (app := getattr(flags, "app", None)) and app.startswith("--"):  # a word with a space is positional
            unknown.append(app)
        elif app in stray_keys(arguments) and not _may_be_app(app):
            parser.error("the word after --api-key= names no App; if it is the key, remove the space")
        if unknown:
            names = [word.partition("=")[0] for word in unknown if word.startswith("-")]
            parser.error(f"unrecognized arguments: {' '.join(names or map(mask_address, unknown))}")
    return vars(flags)


def _may_be_app(word: Any) -> bool:
    """Whether a command-line word could name an App: it starts with an existing file or package.

    Nothing is imported.
    """
    module = word.partition(":")[0]
    package = module.partition(".")[0]
    if os.path.exists(module) or package in sys.modules:
        return True
    return bool(package and (PathFinder.find_spec(package, [os.getcwd()]) or find_spec(package)))


def _help(setting: Setting, default: object) -> str:
    text = setting.doc.replace("`", "").replace("%", "%%")  # no Markdown, and argparse expands %
    if setting.switch or default in ((), ""):
        return text
    if default is None:
        default = getattr(setting.value_type, "absent", "none")
    return f"{text} Default: {str(default).removesuffix('.0') if isinstance(default, float) else default}."
