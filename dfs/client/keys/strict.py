"""The keys of a strict keyspace, as files in the root directory of its volume.

The volume's leader validates what each transaction has read, and applies it exactly once. That
makes conditions linearizable. A file is named by the key's hash, holds the value, and is replaced
but never changed. Its attribute `user.dfs.key` is the magic `DFSKEY`, a version byte, and the
`dfs.base.codec` tuple (key, version, expiry in microseconds or 0, hash of the value). In an
encrypted volume the hash is empty, because it would confirm a guess of the value.

A replaced file is deleted at once, because an orphan would count towards the quota until every
other client has moved on. A reader that loses its file notices that, and reads again.

Versions are random, so that none returns after a rollback. A client that finds an expired key
removes it before it answers, so that a client with a slower clock cannot return it later.
"""

import contextlib
import errno
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.base.ids import ROOT_INO
from dfs.client.data.contents import INLINE
from dfs.client.filesystem import FileSystem
from dfs.client.keys.conditions import WriteCondition, context_of
from dfs.client.kv import Entry, EntryInfo
from dfs.client.posix.attributes import get_inode, set_xattr
from dfs.client.posix.namespace import Caller
from dfs.cluster.keyspaces import STRICT
from dfs.errors import ConditionFailed, Corrupt, FsError, InvalidArgument, RemoteProtocolError
from dfs.volume import extents, items
from dfs.volume.view import Txn

XATTR = b"user.dfs.key"
MAGIC = b"DFSKEY\x01"
PAGE_BYTES = 4 << 20
PAGE_TIME = 1.0  # seconds
PAGE_STEP = 32  # keys that are looked up at once; each can need a tree node from the cluster
RELEASE_TIMEOUT = 5.0  # seconds; a later scan for orphans finds what a release leaves behind
_CURSOR_SIZE = 8
_MODE, _OWNER = 0o600, Caller(0, 0)


class KeyRecord(NamedTuple):
    """The attribute of a key's file."""

    key: bytes
    version: str
    expires: int
    checksum: bytes

    def encode(self) -> bytes:
        """The value of the attribute."""
        return MAGIC + pack(tuple(self))

    @classmethod
    def decode(cls, data: bytes) -> KeyRecord:
        """Raises `Corrupt`."""
        with contextlib.suppress(RemoteProtocolError, TypeError, ValueError):
            record = cls(*unpack(data.removeprefix(MAGIC)))
            if data.startswith(MAGIC) and [*map(type, record)] == [bytes, str, int, bytes]:
                return record
        raise Corrupt(f"the attribute {XATTR.decode()} is damaged, or has a newer format")


class _KeyFile(NamedTuple):
    ino: int
    record: KeyRecord


def file_name(key: bytes) -> bytes:
    """The name of a key's file."""
    return digest(key).hex().encode()


class StrictKeys:
    """The operations on one open volume. `now` is the time by which values expire."""

    def __init__(self, fs: FileSystem, now: Callable[[], int], *, writable: bool) -> None:
        self.fs = fs
        self._now = now
        self._writable = writable
        self._cluster = fs.session.cluster

    async def get(self, key: bytes, *, refreshed: bool = False) -> Entry:
        """Read a key, with every write that has completed before the call."""
        while True:
            if not refreshed:
                await self.fs.session.refresh()
            refreshed = False
            found = await self.fs.session.read(partial(self._find, key=key))
            if found is not None and self._has_expired(found.record):
                if self._writable and not await self._remove_if_expired(key):
                    continue
                found = None
            if found is None:
                return _entry(key, (), None)
            value = await self._value(found.ino)
            if value is None:
                continue
            if _checksum(value) == found.record.checksum:
                return _entry(key, (value,), found.record)
            # The file was replaced during the read, is damaged, or has no checksum because it is
            # encrypted. A second lookup rules out the replacement.
            found_again = await self.fs.session.read(partial(self._find, key=key))
            if found_again == found:
                if not found.record.checksum:
                    return _entry(key, (value,), found.record)
                raise Corrupt(
                    f"the file {file_name(key).decode()} of the key {key!r:.60} was changed in the"
                    " keyspace's volume: write the key again"
                )

    async def _value(self, ino: int) -> bytes | None:
        """The content of a file, or None if it has been replaced."""
        fs = self.fs
        handle = None
        try:
            handle = await fs.open(ino, refreshed=True)
            size = (await fs.getattr(ino)).size
            return bytes(await fs.read(handle, 0, size))
        except FsError as e:
            if e.errno not in (errno.ESTALE, errno.ENOENT) or self.fs.session.over:
                raise
            return None
        finally:
            await self._release(handle)

    async def write(
        self, key: bytes, value: bytes | None, expires: int, condition: WriteCondition | None
    ) -> Entry:
        """Put a value, or delete the key. Raises `ConditionFailed` or the errors of a volume.

        A value that can be stored inline is written in the transaction. Any other is first uploaded
        to an unnamed file, which the transaction links.
        """
        fs = self.fs
        name = file_name(key)
        checksum = _checksum(value or b"") if fs.stores_inline else b""
        record = KeyRecord(key, self._cluster.random.randbytes(12).hex(), expires, checksum)
        ino = 0  # of the unnamed file, if there is one
        handle = None

        def op(txn: Txn, _: object) -> ConditionFailed | None:
            # A failure is returned where possible, so that the removal of an expired value commits.
            now = self._cluster.clock.time_ns()
            old = self._find(txn, key)
            version = "" if old is None or self._has_expired(old.record) else old.record.version
            failure = None if condition is None else condition.failure(key, version)
            freed = 0
            old_value_stays = failure is not None and version != ""
            if old is not None and not old_value_stays:
                freed = get_inode(txn, old.ino).size
                fs.namespace.unlink(txn, ROOT_INO, name, now, _never_open)
            if failure and handle is not None:
                raise failure  # `publish` would take the unnamed file for linked.
            if value is not None and not failure:
                if handle is None and len(value) > freed and fs.quota.limited:
                    fs.quota.admit_within(txn, txn.get, len(value), 0)
                linked = self._link(txn, name, ino, value, now)
                write = partial(set_xattr, txn, linked, XATTR, record.encode(), now)
                fs.namespace.change_xattrs(txn, linked, [XATTR], write)
            return failure

        try:
            if value and (len(value) > INLINE or not fs.stores_inline):
                # The read saves a hopeless upload, and removes an expired value.
                if condition:
                    current = await self.get(key)
                    if failure := condition.failure(key, current.version):
                        raise failure
                attr, handle = await fs.create_unnamed(ROOT_INO, _MODE)
                ino = attr.ino
                await fs.write(handle, 0, value)
            if failure := await fs.publish(op, handle):
                raise failure
        finally:
            await self._release(handle)
        return _entry(key, (), None if value is None else record)

    def _link(self, txn: Txn, name: bytes, unnamed: int, value: bytes, now: int) -> int:
        """Give the name to the inode `unnamed`, or to a new inline file if that is 0."""
        fs = self.fs
        if unnamed:
            attr = fs.namespace.link(txn, unnamed, ROOT_INO, name, now, unnamed=True)
            if attr.size != len(value):
                raise FsError("a part of the value was lost with the session: try again", errno.EIO)
            return unnamed
        ino = fs.session.mint_ino()
        fs.namespace.create(txn, ROOT_INO, name, items.REG, _MODE, ino, _OWNER, now)
        if value:
            content = [extents.inline(0, value)]
            fs.files.contents.write(txn, ino, get_inode(txn, ino), content, now, scan=True)
        return ino

    async def page(self, prefix: bytes, after: bytes, limit: int) -> tuple[list[Entry], bytes]:
        """Return up to `limit` entries with a prefix, and the next cursor.

        A page ends after `PAGE_TIME`, even if it is empty, so that a slow scan makes progress.
        """
        entries: list[Entry] = []
        size = 0
        until = trio.current_time() + PAGE_TIME
        while buckets := await self._buckets(after, PAGE_STEP):
            due = [r.key for _, records in buckets for r in records if self._has_expired(r)]
            if self._writable and (due := [key for key in due if key.startswith(prefix)]):
                await self._remove_if_expired(*due)
            for cursor, records in buckets:
                after = cursor
                for record in records:
                    if record.key.startswith(prefix):
                        entry = await self.get(record.key, refreshed=True)
                        if entry.values:
                            entries += [entry]
                        size += len(entry.value or b"")
                if len(entries) >= limit or size >= PAGE_BYTES or trio.current_time() >= until:
                    return entries, after
            if len(buckets) < PAGE_STEP:
                break
        return entries, b""

    async def remove_expired(self, after: bytes, limit: int) -> tuple[int, bytes]:
        """Remove the expired ones of the next `limit` keys. Return their number and the cursor."""
        buckets = await self._buckets(after, limit)
        due = [r.key for _, records in buckets for r in records if self._has_expired(r)]
        removed = await self._remove_if_expired(*due) if due else 0
        if len(buckets) != limit:
            return removed, b""
        cursor, _ = buckets[-1]
        return removed, cursor

    async def _buckets(self, after: bytes, limit: int) -> list[tuple[bytes, list[KeyRecord]]]:
        """The cursors and records of the next directory items. Other files are left out.

        One item, a bucket, holds the names that have the same hash.
        """
        if len(after) not in (0, _CURSOR_SIZE):
            raise InvalidArgument("not a cursor: pass the cursor that the previous page returned")
        group = items.group(ROOT_INO, items.ENTRY)
        start_after = group + after if after else b""

        def op(txn: Txn) -> list[tuple[bytes, list[KeyRecord]]]:
            found = []
            for item, value in txn.scan(group, start_after, limit):
                entries = items.decode_entries(value)
                records = ((name, record_of(txn, ino)) for name, ino, _ in entries)
                own = [r for name, r in records if r is not None and file_name(r.key) == name]
                found.append((item[len(group) :], own))
            return found

        await self.fs.session.refresh()
        return await self.fs.session.read(op)

    async def _remove_if_expired(self, *keys: bytes) -> int:
        def op(txn: Txn, _: object) -> int:
            now = self._cluster.clock.time_ns()
            removed = 0
            for key in keys:
                if (found := self._find(txn, key)) and self._has_expired(found.record):
                    self.fs.namespace.unlink(txn, ROOT_INO, file_name(key), now, _never_open)
                    removed += 1
            return removed

        return await self.fs.publish(op)

    def _has_expired(self, record: KeyRecord) -> bool:
        return 0 < record.expires <= self._now()

    def _find(self, txn: Txn, key: bytes) -> _KeyFile | None:
        name = file_name(key)
        entry = self.fs.namespace.find(txn, ROOT_INO, name)
        if entry is None:
            return None
        _, ino, _ = entry
        record = record_of(txn, ino)
        if record is None or record.key != key:
            raise Corrupt(
                f"the file {name.decode()} of the key {key!r:.60} lacks its attribute"
                f" {XATTR.decode()}: remove it from the keyspace's volume, or restore it"
            )
        return _KeyFile(ino, record)

    async def _release(self, handle: int | None) -> None:
        if handle is not None:
            with trio.CancelScope(deadline=trio.current_time() + RELEASE_TIMEOUT, shield=True):
                await self.fs.release(handle)


def _never_open(_ino: int) -> bool:
    return False


def _checksum(value: bytes) -> bytes:
    return digest(value)[:16]


def record_of(txn: Txn, ino: int) -> KeyRecord | None:
    """The record of a key's file, or None for any other file."""
    value = txn.get(items.xattr_key(ino, XATTR))
    return None if value is None else KeyRecord.decode(items.decode_xattr(value))


def _entry(key: bytes, values: tuple[bytes, ...], record: KeyRecord | None) -> Entry:
    version, expires = (record.version, record.expires) if record else ("", 0)
    info: EntryInfo = {"type": STRICT, "version": version, "expires": (expires,) * len(values)}
    return Entry(key, values, context_of(key, version), info)
