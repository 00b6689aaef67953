"""Simulated processes that lock like SQLite and LMDB, and their databases."""

import errno
import fcntl
from itertools import count
from types import SimpleNamespace

from dfs.base.ids import ROOT_INO
from dfs.client.reintegration.crash import AfterConflict
from dfs.errors import FsError
from dfs.fuse.locking.mount_locks import KernelLock, MountLocks
from dfs.volume.grants.locks import LockTable
from tests.unit.client.support import write_file

NO_KERNEL = SimpleNamespace(is_clear=lambda _: True, name_of=lambda _: None, path=lambda _: b"")
LMDB_DATA = bytes(16) + bytes.fromhex("dec0efbe") + bytes(100)
WRONG_MEMORY = "joined memory that another mount has built"


class Database:
    """A memory file, and the mount whose process has last built the memory."""

    def __init__(self, ino, byte):
        self.ino = ino
        self.byte = byte
        self.built_on = None
        self.owners = count(1)

    async def process(self, mount):
        handle = await mount.fs.open(self.ino, writable=True)
        return Process(self, mount, handle, next(self.owners))

    async def opened_on(self, mount):
        """Return a new process that has the database open, or None if it was refused."""
        process = await self.process(mount)
        if await process.build() or await process.join():
            return process
        await process.close()
        return None


class Process:
    def __init__(self, database, mount, handle, owner):
        self.database = database
        self.mount = mount
        self.handle = handle
        self.owner = owner

    async def lock(self, kind, *span, wait=False):
        database = self.database
        start, end = span or (database.byte, database.byte)
        lock = KernelLock(start, end, kind, pid=1)
        try:
            await self.mount.locks.set(
                database.ino, self.handle, self.owner, lock, flock=False, wait=wait
            )
        except FsError as e:
            if e.errno != errno.EAGAIN:
                raise
            return False
        return True

    async def build(self):
        if not await self.lock(fcntl.F_WRLCK):
            return False
        self.database.built_on = self.mount
        assert await self.lock(fcntl.F_RDLCK)
        return True

    async def join(self):
        joined = await self.lock(fcntl.F_RDLCK, wait=self.database.byte == 0)
        assert not joined or self.database.built_on is self.mount, WRONG_MEMORY
        return joined

    async def close(self):
        await self.mount.locks.closed(self.database.ino, self.handle, self.owner)
        await self.mount.fs.release(self.handle)


async def mount(scene, name):
    fs = await scene.mount(name, after_conflict=AfterConflict.FENCE)
    return SimpleNamespace(fs=fs, locks=MountLocks(fs, NO_KERNEL))


def use_an_older_leader(monkeypatch):
    monkeypatch.setattr(LockTable, "is_confined_elsewhere", lambda *_: False)


async def sqlite(fs):
    await write_file(fs, ROOT_INO, b"db-wal", b"")
    return Database(await write_file(fs, ROOT_INO, b"db-shm", b""), 128)


async def lmdb(fs):
    return Database(await write_file(fs, ROOT_INO, b"lock.mdb", b""), 0)


async def lmdb_in_one_file(fs):
    await write_file(fs, ROOT_INO, b"db", LMDB_DATA)
    return Database(await write_file(fs, ROOT_INO, b"db-lock", b""), 0)


async def lmdb_behind_a_link(fs):
    await fs.symlink(ROOT_INO, b"db", b"elsewhere")
    return Database(await write_file(fs, ROOT_INO, b"db-lock", bytes(8192)), 0)
