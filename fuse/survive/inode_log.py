"""Inodes that the kernel holds and the volume cannot explain: on the slate, for the next process.

Working directories, O_PATH descriptors and bind mounts have no handle. The kernel names them by
inode number, which is enough for everything that the volume contains. It is not enough for an
inode of `.snapshots`, whose number is the mount's own, nor for one that was removed.
"""

from dfs.base.codec import pack, unpack
from dfs.client.data.openfile import OpenFile
from dfs.client.filesystem import Attr, FileSystem
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.cache.lingering import LingeringFiles
from dfs.fuse.survive.handle_log import decode_place, encode_place
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.inode_records import InodeRecords
from dfs.volume.items import Inode

PAST, REMOVED, LINGERING = 42, 43, 44  # kinds of records
# Inodes of `.snapshots` that are kept, in about 110 bytes each. After a kill the others answer
# ESTALE, upon which the kernel looks their paths up again.
MOST = 200_000
_FIELDS = (
    "kind", "mode", "uid", "gid", "rdev", "size", "nlink", "atime", "mtime", "ctime", "btime",
)  # fmt: skip


class LoggedInodes:
    """Writes those inodes down while the kernel holds them."""

    def __init__(self, slate: HandoffLog) -> None:
        """Nothing is in force before `restore`."""
        self._past = InodeRecords(slate, PAST)
        self._removed = InodeRecords(slate, REMOVED)
        self._lingering = InodeRecords(slate, LINGERING)
        self._left: list[OpenFile] = []
        self._fs: FileSystem

    def reopen(self, fs: FileSystem) -> None:
        """Open the files that lingered (`cache.lingering`), before `fs` could purge them."""
        self._fs = fs
        for ino, unnamed in self._lingering.items():
            file = fs.files.open(ino)
            file.unnamed = file.unnamed or bool(unnamed)
            self._left.append(file)

    async def linger(self, fs: FileSystem, lingering: LingeringFiles) -> None:
        """Hand them to `lingering`, once the volume has all that the previous process did."""
        for file in self._left:
            lingering.pin(file.ino)
            await fs.files.check_unlinked(file.ino)  # perhaps
            lingering.release_if_linked(file.ino)
            await fs.files.close(file)
        self._left.clear()

    def note_lingering(self, ino: int, file: OpenFile | None) -> None:
        """Log that a file lingers, or with None that it was released."""
        if file is None:
            self._lingering.drop(ino)
        else:
            self._lingering.put(ino, b"unnamed" if file.unnamed else b"")

    def restore(self, fs: FileSystem, cache: KernelCache) -> None:
        """Take over what the previous process has left, and keep what comes."""
        for ino, data in list(self._removed.items()):  # adding rewrites the record
            cache.removed.add(Attr(ino, Inode(*unpack(data))), 0)
        if not isinstance(fs, BrowsingFileSystem):
            return
        numbers, inodes, past = fs.numbers, cache.inodes, self._past
        for ino, data in past.items():
            numbers.resume(ino, decode_place(data))
        numbers.held = lambda ino: ino in past or inodes.name_of(ino) is not None

    def note_history_inode(self, ino: int, cached: bool) -> None:
        """Log that the kernel has received or forgotten an inode of `.snapshots`."""
        past = self._past
        if not cached:
            past.drop(ino)
        elif ino not in past and len(past) < MOST and isinstance(self._fs, BrowsingFileSystem):
            past.put(ino, encode_place(self._fs.numbers.resolve(ino)))

    def note_removed(self, ino: int, attr: Attr | None) -> None:
        """Log the attributes of a removed inode, or with None that the kernel forgot it."""
        if attr is None:
            self._removed.drop(ino)
        elif not attr.is_file:  # a file stays in the volume while the kernel holds it
            self._removed.put(ino, pack(tuple([getattr(attr, field) for field in _FIELDS])))
