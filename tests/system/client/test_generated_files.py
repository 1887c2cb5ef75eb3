"""The generated blocking client matches the async one, and the package's exports are lazy."""

import inspect
import subprocess
import sys
from functools import cached_property

import pytest

import tq
from tq.client.aio.client import AsyncClient
from tq.client.sync.client import Client


def test_both_clients_have_the_same_signatures_and_docstrings() -> None:
    blocking = {name: method for name, method in vars(Client).items() if not name.startswith("_")}
    of_async = {name: method for name, method in vars(AsyncClient).items() if not name.startswith("_")}

    assert blocking.keys() == of_async.keys()
    for name, method in blocking.items():
        if not isinstance(method, property | cached_property):
            assert inspect.signature(method) == inspect.signature(of_async[name])
        assert method.__doc__ == of_async[name].__doc__


@pytest.mark.parametrize("name", tq.__all__)
def test_every_exported_name_can_be_had_and_is_listed(name: str) -> None:
    assert getattr(tq, name) is not None
    assert name in dir(tq)


def test_export_table_matches_all() -> None:
    assert set(tq._EXPORTS) <= set(tq.__all__)
    assert tq.TaskQueueClient is Client and tq.TaskQueueAsyncClient is AsyncClient


def test_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="nonsense"):
        tq.nonsense  # noqa: B018


def test_importing_tq_loads_nothing_heavy_and_starts_nothing() -> None:
    code = (
        "import sys, threading; before = set(sys.modules); import tq;"
        "new = {name.partition('.')[0] for name in set(sys.modules) - before} - sys.stdlib_module_names;"
        "assert new == {'tq'}, new; assert threading.active_count() == 1;"
        "assert not [name for name in sys.modules if name.startswith('tq.')]"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)

    assert run.returncode == 0, run.stderr
