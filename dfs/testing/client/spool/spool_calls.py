"""System calls on a `FileSystem`, which make the kernel's requests and record their results.

The owner of a file serves as its token, because it is created atomically with the name.
"""

import errno
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import Attr
from dfs.client.posix.namespace import Caller
from dfs.errors import FsError
from dfs.testing.client.linearizability import EXCHANGE, OK, What, result_of
from dfs.testing.client.spool.spool_history import SpoolCall, SpoolHistory, SpoolRecord

# After any other error, the outcome of a call is unknown.
ANSWERS = (errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY, errno.ESTALE)


class SpoolName(NamedTuple):
    """A name in a directory."""

    directory: int
    name: bytes

    @property
    def key(self) -> bytes:
        """The name in the history."""
        return b"%x/%s" % self


class RecordingMount:
    """The calls of the programs on one mount. They raise what the file system raises."""

    def __init__(self, fs: FileSystem, client: str, history: SpoolHistory) -> None:
        self.fs = fs
        self._client = client
        self._history = history
        self._unsynced: list[SpoolCall] = []

    @contextmanager
    def _call(self) -> Iterator[SpoolCall]:
        session = self.fs.session
        now = self._history.now
        call = SpoolCall(self._client, session.sid, now(), session.cluster.clock.time_ns())
        try:
            yield call
            call.result = OK
        except FsError as e:
            if e.errno in ANSWERS:
                call.result = result_of(e.errno)
            raise
        finally:
            call.returned = now()
            self._unsynced.append(call)

    @contextmanager
    def _change(self, what: What, added: dict[int, int]) -> Iterator[SpoolCall]:
        """Record a change of names. `added` maps directories to the entries that they gain."""
        try:
            with self._call() as call:
                yield call
        finally:
            # A creation fails in these ways if its directory or the source of its link is gone.
            if what[0] != "create" or call.result not in ("ENOENT", "ESTALE"):
                self._history.names.append((call, what))
            for directory, count in added.items():
                self._history.directories[directory].changes.append((call, count))

    async def sync(self, handle: int | None = None) -> None:
        """Sync a file or a directory. The earlier calls of the session then cannot be lost."""
        session = self.fs.session
        covered = self._unsynced
        self._unsynced = []
        sid = session.sid
        was_open = not session.over
        await (session.sync() if handle is None else self.fs.fsync(handle))
        for call in covered:
            call.synced |= was_open and call.session == sid == session.sid and not session.over

    # ------------------------------------------------------------------ names

    async def find(self, at: SpoolName) -> Attr | None:
        with self._call() as call:
            attr = await self.fs.find(*at)
        self._saw(call, at, attr)
        return attr

    async def scan(self, directory: int, names: Collection[SpoolName]) -> None:
        """List a directory, which counts as a lookup of each of these names."""
        with self._call() as call:
            found = {name: attr for name, _, attr in await self.fs.list(directory, limit=1 << 20)}
        for at in names:
            if at.directory == directory:
                self._saw(call, at, found.get(at.name))

    def _saw(self, call: SpoolCall, at: SpoolName, attr: Attr | None) -> None:
        self._history.lookups.append((call, at.key, "ENOENT" if attr is None else attr.uid))
        if attr is not None and attr.is_file:
            self._history.files[attr.uid].sizes.append((call, attr.size))

    async def create(self, at: SpoolName, token: int, size: int, *, sync: bool = False) -> None:
        """Create a file with `O_EXCL`, write a record of about `size` bytes, and close it."""
        with self._change(("create", at.key, token), {at.directory: 1}) as call:
            attr, handle = await self.fs.create(*at, 0o644, Caller(token, 0))
        self._history.directories[at.directory].inherited.append((call, attr.gid))
        await self._write_and_close(token, handle, size, sync=sync)

    async def mkdir(self, at: SpoolName, token: int) -> int:
        with self._change(("mkdir", at.key, token), {at.directory: 1}):
            return (await self.fs.mkdir(*at, 0o2755, Caller(token, 0))).ino

    async def link(self, file: Attr, at: SpoolName) -> None:
        with self._change(("create", at.key, file.uid), {at.directory: 1}):
            await self.fs.link(file.ino, *at)

    async def unlink(self, at: SpoolName) -> None:
        with self._change(("unlink", at.key), {at.directory: -1}):
            await self.fs.unlink(*at)

    async def rename(self, old: SpoolName, new: SpoolName, flags: int = 0) -> None:
        added = {old.directory: 0, new.directory: 0}
        with self._change(("rename", old.key, new.key, flags), added):
            _, replaced = await self.fs.rename(*old, *new, flags)
            added[old.directory] -= flags != EXCHANGE
            added[new.directory] += not replaced

    # ------------------------------------------------------------------ contents

    async def extend(self, file: Attr, size: int, *, sync: bool = False) -> None:
        """Add a record to an existing file."""
        handle = await self.fs.open(file.ino, writable=True)
        await self._write_and_close(file.uid, handle, size, sync=sync)

    async def _write_and_close(self, token: int, handle: int, size: int, *, sync: bool) -> None:
        """Programs append to every fourth file, and write to ranges of their own in the others."""
        records = self._history.files[token].records
        appends = token % 4 == 0
        line = (b"%d:%d" % (token, len(records))).ljust(size, b".")
        offset = 0 if appends or not records else records[-1].end
        try:
            with self._call() as call:
                records.append(SpoolRecord(call, line, offset + len(line) + 1))
                if appends:
                    await self.fs.append(handle, line + b"\n")
                else:
                    await self.fs.write(handle, offset, line + b"\n")
                if sync:
                    self._unsynced.append(call)
                    await self.sync(handle)
                await self.fs.flush(handle)
        finally:
            await self.fs.release(handle)

    async def read(self, file: Attr) -> None:
        with self._call() as call:
            handle = await self.fs.open(file.ino)
            try:
                data = bytes(await self.fs.read(handle, 0, 1 << 20))
            finally:
                await self.fs.release(handle)
        self._history.files[file.uid].reads.append((call, data.replace(b"\0", b"").splitlines()))

    # ------------------------------------------------------------------ directories

    async def stat_directory(self, directory: int) -> None:
        with self._call() as call:
            attr = await self.fs.lookup(directory, b".")
        # The documented exception is a directory above one of the mount's own leases.
        below = self.fs.session._holder.subtrees.below(directory)
        if all(own.row.root == directory for own in below):
            self._history.directories[directory].stats.append((call, attr.size, attr.mtime))

    async def change_group(self, directory: int, gid: int) -> None:
        """Change the group and the mode of a directory whose files inherit its group."""
        with self._call() as call:
            await self.fs.setattr(directory, gid=gid, mode=0o2750 + gid % 8)
        self._history.directories[directory].groups.append((call, gid))
