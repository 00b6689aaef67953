"""The inodes that the worker has removed last, in case a forced recovery brings them back.

The shared state has no tombstones, so such an inode would otherwise count as a new file. Deletions
by local programs are not recorded: the recovery may also have lost the copy that justified them.

The records form a ring in the tree of the bindings:

    key                         value
    MAGIC | 4 | 0               (1, number of removals so far)
    MAGIC | 4 | 1 | slot u32    (1, inode, file ID, version, hash of the inode's state)
"""

from collections.abc import AsyncIterator
from typing import NamedTuple

from dfs.base.codec import pack
from dfs.base.hashing import digest
from dfs.geo.merge.bindings import MAGIC, InodeBinding, LocalName
from dfs.geo.merge.records import ContentVersion, FileId
from dfs.geo.trees import TreeDraft
from dfs.volume import items
from dfs.volume.items import DIR, Inode

MAX_REMOVALS = 100_000
_COUNT, _SLOTS = MAGIC + b"\4\0", MAGIC + b"\4\1"


class RemovedInode(NamedTuple):
    """What an inode showed when the worker removed it."""

    ino: int
    file_id: FileId
    version: ContentVersion | None
    state: bytes


def state_hash(inode: Inode, names: list[LocalName]) -> bytes:
    """A hash that changes with a file's content or names, or with the name of a directory."""
    content = () if inode.kind == DIR else (inode.dataver, inode.size, inode.mtime, inode.ctime)
    return digest(pack((inode.kind, inode.btime, content, names)))[:16]


async def record_removal(tree: TreeDraft, binding: InodeBinding, inode: Inode) -> None:
    """Remember a removed inode, in place of the oldest one if the ring is full."""
    stored = await tree.get(_COUNT)
    count = items.decode(stored, 2)[1] if stored else 0
    version = binding.version and tuple(binding.version)
    state = state_hash(inode, binding.names)
    value = pack((items.VERSION, binding.ino, binding.file_id, version, state))
    await tree.put(_SLOTS + (count % MAX_REMOVALS).to_bytes(4), value)
    await tree.put(_COUNT, pack((items.VERSION, count + 1)))


async def recorded_removals(tree: TreeDraft) -> AsyncIterator[RemovedInode]:
    """Yield the remembered inodes."""
    async for _, value in tree.scan(_SLOTS):
        _, ino, file_id, version, state = items.decode(value, 5)
        yield RemovedInode(ino, file_id, version and ContentVersion(*version), state)
