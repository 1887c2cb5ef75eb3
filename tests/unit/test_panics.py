"""A panic of a Rust library is a failure like any other. These are real panics of rocksdict."""

import asyncio

import pytest
from rocksdict import Options

from tq.broker.rocksdb.database import Database
from tq.broker.rocksdb.options import Family
from tq.broker.storage.disk import DiskThread
from tq.panics import failures


def panic(*_):
    Options().set_db_log_dir("a path cannot hold \0")


class Panicking:
    get = put = staticmethod(panic)


@pytest.mark.parametrize("kind", [KeyboardInterrupt, GeneratorExit, asyncio.CancelledError])
def test_a_request_to_stop_is_no_failure(kind):
    with pytest.raises(kind):
        try:
            raise kind
        except failures():
            pass


async def test_a_panic_on_the_disk_thread_stops_the_broker_and_not_the_thread():
    loop, fatal = asyncio.get_running_loop(), []
    disk, answer = DiskThread(loop, fatal.append), loop.create_future()
    disk.start()

    disk.run(panic)
    disk.call(panic, answer.set_result)

    assert isinstance(await answer, OSError)
    await disk.stop()
    assert len(fatal) == 1 and "PanicException" in str(fatal[0])


def test_a_panic_in_a_read_is_counted_and_one_in_a_write_disables_writing(tmp_path):
    database = Database.open(str(tmp_path / "db"), (Family("rows"),), create=True, cache_bytes=1024**2)
    try:
        with pytest.raises(OSError, match="nul byte"):
            database.get(Panicking, b"key")
        assert database.read_errors.total == 1
        with pytest.raises(OSError, match="nul byte"):
            database.put(Panicking, b"key", b"value")
        with pytest.raises(OSError, match="writes are disabled"):
            database.sync()
    finally:
        database.close()
