"""Consistent copies of a running broker's store, each in a directory of its own.

One is made at a time, in the order they were asked for. Only the copying is done on the disk thread, where it takes
milliseconds; hashing reads every byte and has a thread of its own, for commits wait behind whatever the disk thread does.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from asyncio import AbstractEventLoop, Task
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from hashlib import sha256
from pathlib import Path

from tq.broker.awaiting import awaited
from tq.broker.backend import Answer
from tq.broker.engine.handler_table import HandlerTable
from tq.broker.rocksdb.files import write_durably
from tq.errors import BadRequest, BrokerUnavailable, TqError
from tq.messages import BackedUp, Backup

MANIFEST = "manifest.json"
STORE = "store"
BLOCK_BYTES = 1024 * 1024


class BackupRunner:
    def __init__(
        self,
        loop: AbstractEventLoop,
        checkpoint: Callable[[str, Callable[[int | Exception], None]], None],
        version: Callable[[], int],
    ) -> None:
        """checkpoint(directory, done): copy the store; done gets the entry the copy ends with."""
        self._loop = loop
        self._checkpoint = checkpoint
        self._version = version
        self._thread = ThreadPoolExecutor(1, "tq-backups")
        self._turn = asyncio.Lock()
        self._under_way: set[Task[None]] = set()
        self._is_closed = False

    def handlers(self) -> HandlerTable:
        return {Backup: lambda peer, request, answer: self.begin(request.directory, answer)}

    def begin(self, directory: str, answer: Answer) -> None:
        """Copy the store into a directory that does not exist yet and list every file with its hash.

        The copy is made of hard links where the file system allows it, so it takes little time and space; hashing
        also finds damage. The manifest is written last, and without it nothing is left. Whoever asked may go
        away meanwhile: it is made all the same.
        """
        task = self._loop.create_task(self._answer(directory, answer))
        self._under_way.add(task)
        task.add_done_callback(self._under_way.discard)

    async def close(self) -> None:
        """Give up those under way and return when all are answered. Needs the disk thread."""
        self._is_closed = True
        if self._under_way:
            await asyncio.wait(self._under_way)
        self._thread.shutdown(wait=False)

    async def _answer(self, directory: str, answer: Answer) -> None:
        reply: BackedUp | TqError
        try:
            async with self._turn:
                reply = await self._back_up(directory)
        except TqError as error:
            reply = error
        except Exception as error:  # noqa: BLE001  handed to the one who asked
            reply = TqError(str(error))
        answer(reply)

    async def _back_up(self, directory: str) -> BackedUp:
        self._check_open()
        run = partial(self._loop.run_in_executor, self._thread)
        target = await run(_make_directory, directory)
        try:
            version = self._version()
            index = await awaited(partial(self._checkpoint, str(target / STORE)))
            return await run(self._describe, target, index, version)
        except BaseException:
            await run(partial(shutil.rmtree, target, ignore_errors=True))
            raise

    def _describe(self, target: Path, index: int, version: int) -> BackedUp:
        """On the thread: hash what was copied and write the manifest."""
        files = []
        size = 0
        for path in sorted((target / STORE).rglob("*")):
            if path.is_file():
                size += path.stat().st_size
                name = str(path.relative_to(target))
                files.append({"name": name, "bytes": path.stat().st_size, "sha256": self._hash(path)})
        manifest = {"format": version, "index": index, "files": files}
        write_durably(target / MANIFEST, json.dumps(manifest, indent=1).encode())
        return BackedUp(str(target), index, size, len(files))

    def _hash(self, path: Path) -> str:
        digest = sha256()
        with path.open("rb") as file:
            while block := file.read(BLOCK_BYTES):
                self._check_open()
                digest.update(block)
        return digest.hexdigest()

    def _check_open(self) -> None:
        if self._is_closed:
            raise BrokerUnavailable("the broker is stopping, and nothing is left of this backup; ask again")


def _make_directory(name: str) -> Path:
    target = Path(name)
    if not target.is_absolute():
        raise BadRequest(f"backup directory {name!r} is not an absolute path on the broker's machine")
    try:
        target.mkdir(parents=True)
    except FileExistsError as error:
        raise BadRequest(f"{name} exists already; name a directory that does not") from error
    return target
