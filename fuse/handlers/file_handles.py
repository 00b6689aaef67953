"""File handles, which NFS servers and open_by_handle_at(2) use instead of paths.

The kernel's handle is the inode number. A volume never reuses those, so a handle stays valid across
mounts. For an inode that it has not cached, the kernel looks up "." in that inode, even if it is a
file. It then looks up ".." until it reaches a directory whose path it knows.

Any number can arrive this way, so a subdirectory mount must check where the inode is.
"""

import errno

from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.filesystem import Attr, FileSystem
from dfs.client.posix.attributes import fs_error, get_inode
from dfs.volume import items
from dfs.volume.view import Txn

DOTS = (b".", b"..")


async def find_by_handle(fs: FileSystem, root: int, ino: int, name: bytes) -> tuple[int, Attr]:
    """Look up one of `DOTS` on a mount of the directory `root`; return (its parent, attributes).

    Raises ESTALE for an inode that is deleted, is outside `root`, or belongs to `.snapshots`, whose
    numbers are valid only while the kernel has them.
    """
    if ino >= HISTORY_INO:
        raise fs_error(errno.ESTALE, f"inode {ino:x} of a restore point")
    parent = await _current_parent(fs, root, ino)
    if name == b".." and ino != root:
        ino = parent
        parent = await _current_parent(fs, root, parent)
    return parent, await fs.getattr(ino)


async def _current_parent(fs: FileSystem, root: int, ino: int) -> int:
    session = fs.session
    await session.refresh(ino)
    if await session.peek(lambda txn: txn.get(items.inode_key(ino))) is None:
        await session.refresh()  # Any lease holder may have its creation pending.
    return await session.read(lambda txn: _parent_inside(txn, root, ino))


def _parent_inside(txn: Txn, root: int, ino: int) -> int:
    """Return a directory below `root` that has a name of the inode, or raise ESTALE."""
    inode = get_inode(txn, ino)
    if inode.nlink:
        if root in (ROOT_INO, ino):
            return inode.parent
        parents = [inode.parent]
        if inode.kind != items.DIR and inode.nlink > 1:
            links = txn.scan(items.group(ino, items.BACKLINK))
            parents += [items.suffix_u64(key) for key, _ in links]
        outside = {ROOT_INO}
        for parent in parents:
            above = parent
            while above != root and above not in outside:
                outside.add(above)
                above = get_inode(txn, above).parent
            if above == root:
                return parent
    raise fs_error(errno.ESTALE, f"inode {ino:x} has no name in the mounted directory")
