"""The ballast holds real space, also on a file system that reserves none on request."""

import asyncio
import errno
import os
import shutil
import zlib

import pytest

from tests.support.waiting import async_wait_until
from tq.broker.storage import ballast

MIB = 1024**2
RESERVE = 8 * MIB


def as_zfs(descriptor, offset, size):
    os.ftruncate(descriptor, offset + size)


def unsupported(descriptor, offset, size):
    raise OSError(errno.EOPNOTSUPP, "not supported")


@pytest.mark.parametrize("fallocate", [as_zfs, unsupported, None])
@pytest.mark.usefixtures("linux")
async def test_the_files_are_written_if_no_space_is_reserved(tmp_path, monkeypatch, fallocate):
    usage = shutil.disk_usage(tmp_path)._replace(free=4 * RESERVE)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(os, "posix_fallocate", fallocate)
    if fallocate is None:
        monkeypatch.delattr(os, "posix_fallocate")
    first, second = (tmp_path / name for name in ballast.NAMES)
    first.touch()
    os.truncate(first, 2 * MIB)  # as an earlier release left it

    maintaining = asyncio.create_task(ballast.maintain(tmp_path, RESERVE, lambda: False))
    await async_wait_until(lambda: second.exists() and ballast.allocated_bytes(second.stat()) >= 2 * MIB)
    maintaining.cancel()

    assert len(zlib.compress(first.read_bytes())) >= 2 * MIB


@pytest.mark.usefixtures("linux")
def test_sparse_files_are_not_reported_as_released_space(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    path = tmp_path / ballast.NAMES[0]
    path.touch()
    os.truncate(path, 2 * MIB)

    ballast.release_for_start(tmp_path)

    assert path.exists()
