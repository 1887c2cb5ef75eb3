"""Only `tq/host` depends on the operating system, and its two halves agree."""

import ast
import re

from tests.static.sources import ROOT, imports_of, name_of, sources, text_of, tree_of

SYSTEM_MODULES = {
    *("fcntl", "grp", "posix", "pty", "pwd", "readline", "resource", "syslog", "termios", "tty", "uvloop"),
    *("_winapi", "msvcrt", "nt", "winreg"),
}
PLATFORM_TEST = re.compile(
    r"\b(sys\.platform|os\.name|platform\.system|tq\.host\.(posix|windows))\b"
    r"""|\b(has|get)attr\((os|select|signal|socket|time), ["']"""
)


def other_modules():
    return [path for path in sources("tq/*.py") if not name_of(path).startswith("tq/host/")]


def public_names(node):
    """Each name that a module defines, with the signature if it is a function."""
    for statement in node.body:
        match statement:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                signature = ast.unparse(statement.args), ast.unparse(statement.returns)
            case ast.ClassDef(name) | ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                signature = None
            case _:
                continue
        if not name.startswith("_"):
            yield name, signature


def test_no_other_module_imports_what_some_system_lacks():
    found = [
        (name_of(path), name) for path in other_modules() for name in SYSTEM_MODULES & {*imports_of(path)}
    ]

    assert not found


def test_no_other_module_asks_which_system_it_runs_on():
    assert not [name_of(path) for path in other_modules() if PLATFORM_TEST.search(text_of(path))]


def test_windows_has_the_names_and_signatures_of_posix():
    posix = dict(public_names(tree_of(ROOT / "tq/host/posix.py")))

    assert "lock_file" in posix
    assert dict(public_names(tree_of(ROOT / "tq/host/windows.py"))) == posix
