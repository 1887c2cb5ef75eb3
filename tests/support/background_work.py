"""Stops RocksDB's flushes or compactions, which causes real write stalls, and copies an open database."""

import shutil
from contextlib import contextmanager, suppress

from rocksdict import Env

from tq.broker.rocksdb.options import size_thread_pools


def stop_compactions():
    Env().set_background_threads(0)


def stop_flushes():
    """Flushes would move to the pool for compactions, so those stop too."""
    stop_compactions()
    Env().set_high_priority_background_threads(0)


resume = size_thread_pools


@contextmanager
def stopped(stop):
    """Open the databases first, since opening one resumes the work."""
    stop()
    try:
        yield
    finally:
        resume()


def copy_open_database(source, target, **options):
    """Like `copytree`. RocksDB deletes obsolete files in the background, so a listed file may be gone."""

    def copy(file, to):
        with suppress(FileNotFoundError):
            shutil.copy2(file, to)

    return shutil.copytree(source, target, copy_function=copy, **options)
