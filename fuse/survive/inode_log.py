"""Inodes that the kernel holds without a handle, in the handoff log.

The kernel refers to working directories, O_PATH descriptors and bind mounts by inode number alone.
That is enough for everything that the volume contains.  It is not enough for a removed inode, nor
for an inode of `.snapshots`, whose number the mount has assigned.  The ACLs that the kernel has
cached with its inodes are recorded too, by their hash instead of an inode number.
"""

import logging
from collections.abc import Iterator
from struct import Struct

from dfs.base.codec import pack, unpack
from dfs.client.data.openfile import OpenFile
from dfs.client.filesystem import Attr, FileSystem
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.survive.handle_log import decode_history_inode, encode_history_inode
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.volume.items import Inode

log = logging.getLogger(__name__)

# A record takes about 110 bytes.  After a kill, inodes beyond the limit return ESTALE, upon which
# the kernel looks their paths up again.
MAX_HISTORY_INODES = 200_000
_FIELDS = (
    "kind", "mode", "uid", "gid", "rdev", "size", "nlink", "atime", "mtime", "ctime", "btime",
)  # fmt: skip
_INO = Struct("@Q")


class InodeRecords:
    """The records of one kind, by inode, including those of the previous process.

    A record number has 56 bits and an inode number has 64.  So the records are numbered from a
    counter, and their content begins with the inode number.
    """

    __slots__ = ("_handoff", "_kind", "_last", "_numbers")

    def __init__(self, handoff: HandoffLog, kind: RecordKind) -> None:
        self._handoff = handoff
        self._kind = kind
        self._numbers = {_INO.unpack_from(data)[0]: n for n, data in handoff.records(kind)}
        self._last = max(self._numbers.values(), default=0)

    def __len__(self) -> int:
        return len(self._numbers)

    def __contains__(self, ino: object) -> bool:
        return ino in self._numbers

    def items(self) -> Iterator[tuple[int, bytes]]:
        """The inode and the content of each record."""
        for _, data in self._handoff.records(self._kind):
            yield _INO.unpack_from(data)[0], data[_INO.size :]

    def put(self, ino: int, content: bytes = b"") -> None:
        """Write or replace an inode's record; only warns if the handoff log is full."""
        number = self._numbers.get(ino)
        if number is None:
            number = self._last = self._last + 1
        try:
            self._handoff.put(self._kind, number, _INO.pack(ino), content)
        except HandoffLogFull as e:
            log.warning("inode %x would give errors after a crash of this process: %s", ino, e)
        else:
            self._numbers[ino] = number

    def drop(self, ino: int) -> None:
        """Remove an inode's record, if it has one."""
        number = self._numbers.pop(ino, None)
        if number is not None:
            self._handoff.drop(self._kind, number)


class LoggedInodes:
    """Records the inodes that the `KernelCache` reports, and gives inherited ones back to it."""

    def __init__(self, handoff: HandoffLog, fs: FileSystem) -> None:
        """Open the inherited files; `fs` must not run yet, or it could purge them."""
        self._fs = fs
        self._history = InodeRecords(handoff, RecordKind.HISTORY_INODE)
        self._removed = InodeRecords(handoff, RecordKind.REMOVED_INODE)
        self._lingering = InodeRecords(handoff, RecordKind.LINGERING_FILE)
        self._pins = InodeRecords(handoff, RecordKind.RETRY_PIN)
        self._acls = InodeRecords(handoff, RecordKind.SHOWN_ACL)
        self._lingering_files: list[OpenFile] = []
        for ino, unnamed in self._lingering.items():
            file = fs.files.open(ino)
            file.unnamed = file.unnamed or bool(unnamed)
            self._lingering_files.append(file)
        old = handoff.numbers(RecordKind.OLD_RETRY_PIN)
        handoff.drop(RecordKind.OLD_RETRY_PIN, *old)
        self._pinned_files = [fs.files.open(ino) for ino in (*old, *dict(self._pins.items()))]

    def restore(self, cache: KernelCache) -> None:
        """Restore the removed inodes, the shown ACLs and the inode numbers of `.snapshots`."""
        cache.shown_acls.inherit(key for key, _ in self._acls.items())
        for ino, data in self._removed.items():
            cache.removed.add(Attr(ino, Inode(*unpack(data))), 0)
        if isinstance(self._fs, BrowsingFileSystem):
            numbers = self._fs.numbers
            inodes = cache.inodes
            history = self._history
            for ino, data in history.items():
                numbers.resume(ino, decode_history_inode(data))
            numbers.held = lambda ino: ino in history or inodes.name_of(ino) is not None

    async def repin(self, cache: KernelCache) -> None:
        """Hand the inherited files to `cache`, once the previous process's changes are redone."""
        files = self._fs.files
        for file in self._lingering_files:
            cache.lingering.pin(file.ino)
            await files.check_unlinked(file.ino)
            cache.lingering.release_if_linked(file.ino)
            await files.close(file)
        self._lingering_files.clear()
        for file in self._pinned_files:
            cache.pins.pin(file.ino)
            await files.check_unlinked(file.ino)
            await files.close(file)
        self._pinned_files.clear()

    def note_pin(self, ino: int, pinned: bool) -> None:
        """Record that a file is pinned for a retried open, or is no longer pinned."""
        if pinned:
            self._pins.put(ino)
        else:
            self._pins.drop(ino)

    def note_shown_acl(self, key: int, shown: bool) -> None:
        """Record that programs may copy the ACL with this hash, or no longer may."""
        if shown:
            self._acls.put(key)
        else:
            self._acls.drop(key)

    def note_lingering(self, ino: int, file: OpenFile | None) -> None:
        """Record that a file lingers, or with None that it was released."""
        if file is None:
            self._lingering.drop(ino)
        else:
            self._lingering.put(ino, b"unnamed" if file.unnamed else b"")

    def note_history_inode(self, ino: int, cached: bool) -> None:
        """Record that the kernel has received or forgotten an inode of `.snapshots`."""
        history = self._history
        fs = self._fs
        if not cached:
            history.drop(ino)
        elif ino not in history and len(history) < MAX_HISTORY_INODES:
            assert isinstance(fs, BrowsingFileSystem)  # noqa: S101 - no other has such inodes
            history.put(ino, encode_history_inode(fs.numbers.resolve(ino)))

    def note_removed(self, ino: int, attr: Attr | None) -> None:
        """Record the attributes of a removed inode, or with None that the kernel forgot it."""
        if attr is None:
            self._removed.drop(ino)
        elif not attr.is_file:  # a file stays in the volume while the kernel holds it
            self._removed.put(ino, pack(tuple([getattr(attr, field) for field in _FIELDS])))
