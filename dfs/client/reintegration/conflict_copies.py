"""Saving the unsynced files of a crashed client in `/lost+found`.

Each owner gets a directory of its own there, such as `/lost+found/20260131T120000Z-uid1000-1f`,
with the original paths below it. Only the owner has access, because another client may have
restricted the originals in the meantime. A directory of another user that may have kept the owner
away from the original is copied with its permissions, so it does the same for the copy. No program
finds a copy beside the working names.

Garbage collection may have deleted the lost session's tree while the client was away. Only the
cached nodes are then readable. A copy gets what they have, and always the extents that have changed
since that tree and the buffered writes.
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.chunks.store import ChunkStore
from dfs.client.data.inode_paths import InodePaths
from dfs.client.data.writing.commits import FileCommitter
from dfs.client.data.writing.writebuffer import WriteBuffer
from dfs.client.posix import acl
from dfs.client.posix.attributes import FLAG_XATTRS, get_inode, patch_inode
from dfs.client.posix.namespace import Namespace
from dfs.client.reintegration.merge import find_inode, write_extents
from dfs.client.reintegration.old_view import read_view
from dfs.client.reintegration.replay import renew_extents
from dfs.client.session.commit.stranded import StrandedChanges
from dfs.client.session.session import Session
from dfs.errors import DfsError, NotFound
from dfs.volume import effects as fx
from dfs.volume import extents, held, holes, items
from dfs.volume.items import DIR, LNK, REG, Inode
from dfs.volume.localtxn import LocalTxn
from dfs.volume.overlay import Item
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

LOST_AND_FOUND = b"lost+found"
PARALLEL = 64  # files that are copied at once, and so share commits
PAGE = 128  # extents per transaction
_UNKNOWN_PATH = b"(unknown path)"
_PRIVATE = 0o700
_TOP = 0o755
_PASSABLE = 0o111
_SHARED_WRITE = 0o022  # With an ACL, the bits of the group are its mask.


class SavedCopy(NamedTuple):
    """A copy in the volume."""

    ino: int
    whole: bool  # False: a part of the data is missing


class _Directory(NamedTuple):
    """A directory on the way to a copy."""

    name: bytes
    mode: int
    uid: int
    gid: int
    access_acl: bytes | None = None  # as stored


class _CopyPlan(NamedTuple):
    """An empty copy that does not exist yet."""

    ino: int
    inode: Inode
    extras: list[tuple[bytes, bytes]]  # its extended attributes, or the target of a link
    parents: list[_Directory]  # of the original's path
    name: bytes
    size: int  # of the original


class ConflictCopies:
    """Copies inodes from a lost session's view. Every step can be repeated without harm."""

    def __init__(
        self,
        stranded: StrandedChanges,
        paths: InodePaths,
        namespace: Namespace,
        chunks: ChunkStore,
        commits: FileCommitter,
    ) -> None:
        self.saved: dict[int, SavedCopy] = {}  # by the original inode
        self._finished: set[int] = set()
        self._unreadable: set[int] = set()  # originals of which the old view lacks a part
        self._numbers: dict[int, int] = {}  # original inode -> that of its copy
        self._sid = stranded.sid
        self._view = stranded.view
        self._retained = stranded.retained
        self._now = 0
        self._paths = paths
        self._namespace = namespace
        self._chunks = chunks
        self._commits = commits

    async def save(
        self, session: Session, inos: Sequence[int], buffers: Mapping[int, WriteBuffer]
    ) -> None:
        """Copy these inodes with their buffered writes, as far as possible. Raises `DfsError`."""
        self._now = self._now or session.cluster.clock.time_ns()
        for original, copy in [*self._numbers.items()]:  # from an interrupted attempt
            inode = await session.read(partial(find_inode, ino=copy))
            if inode is None or not inode.nlink:  # A user may have removed it.
                del self._numbers[original]
        left = [ino for ino in reversed(inos) if ino not in self._finished]
        failures: list[DfsError] = []

        async def work() -> None:
            while left and not failures:
                ino = left.pop()
                try:
                    await self._save(session, ino, buffers.get(ino))
                except NotFound as e:
                    log.warning("inode %x cannot be saved whole: %s", ino, e)
                except DfsError as e:
                    failures.append(e)
                    continue
                self._finished.add(ino)

        if left:  # The first creates the directories, for which all others would conflict.
            rest = left[:-1]
            del left[:-1]
            await work()
            left += rest
        async with trio.open_nursery() as nursery:
            for _ in range(min(PARALLEL, len(left))):
                nursery.start_soon(work)
        for error in failures:
            raise error

    async def _save(self, session: Session, ino: int, buffer: WriteBuffer | None) -> None:
        if buffer:  # While the writes find no space, a copy without them would look finished.
            await self._commits.store(buffer)
        plan = await self._plan(session, ino)
        whole = True
        created = False
        after = b""
        copied = 0
        while True:
            page = await self._read_extents(session, ino, after)
            found = extents.decode(page)
            is_last = len(page) < PAGE
            oldest, gone = await renew_extents(session, self._chunks, found, self._retained)
            whole = whole and not gone and ino not in self._unreadable
            kept = [extent for extent in found if extent.chunk_id not in gone]
            if kept or whole or buffer:
                end = plan.size if is_last else found[-1].end
                step = partial(self._extend, session, plan, copied, end, kept)
                await session.transact(step, oldest=oldest)
                self.saved[ino] = SavedCopy(plan.ino, whole=False)
                created = True
                copied = end
            if is_last:
                break
            after = page[-1][0]
        if buffer:
            written, oldest = await self._commits.store(buffer)
            for at in range(0, len(written), PAGE):
                step = partial(self._overwrite, plan.ino, written[at : at + PAGE])
                await session.transact(step, oldest=oldest)
        if created:
            self.saved[ino] = SavedCopy(plan.ino, whole)

    async def _plan(self, session: Session, ino: int) -> _CopyPlan:
        original = await self._read_part(session, ino, partial(get_inode, ino=ino))
        if original is None:  # It has buffered writes, so it is a regular file.
            original = Inode(REG, 0o600, atime=self._now, mtime=self._now, btime=self._now)
        extras = await self._read_part(session, ino, partial(_extras, ino, original)) or []
        inode = _empty_copy(original, extras)
        parents, name = await self._place(session, ino, inode)
        if ino not in self._numbers:
            self._numbers[ino] = await session.allocate_ino()
        return _CopyPlan(self._numbers[ino], inode, extras, parents, name, original.size)

    async def _read_extents(self, session: Session, ino: int, after: bytes) -> list[Item]:
        """Return the next page of extents, or of the changed ones if the tree lacks a part."""
        group = items.group(ino, items.EXTENT)
        for scan in Txn.scan, _scan_changes:
            op = partial(scan, group=group, after=after, limit=PAGE)
            if (page := await self._read_part(session, ino, op)) is not None:
                return page
        return []

    async def _read_part[T](self, session: Session, ino: int, op: Callable[[Txn], T]) -> T | None:
        """Read a part of an original. If it was collected, note that and return None."""
        try:
            return await read_view(session, self._view, op)
        except NotFound as e:
            log.warning("inode %x cannot be saved whole: %s", ino, e)
            self._unreadable.add(ino)
            return None

    async def _place(
        self, session: Session, ino: int, inode: Inode
    ) -> tuple[list[_Directory], bytes]:
        """Return the directories above a copy, and its name."""
        try:
            path = await read_view(session, self._view, partial(self._paths.path, ino))
            *names, name = (part for part in path.split(b"/") if part)
            parents = await read_view(session, self._view, partial(self._parents, names, inode))
        except NotFound:
            # A directory that is unreadable now may have kept the owner away from the original, so
            # only root gets access. If the name is not cached, the path ends in the inode number.
            path = self._paths.path(ino, LocalTxn(self._view), cached=True)
            _, _, name = path.rpartition(b"/")
            parents = [_Directory(_UNKNOWN_PATH, _PRIVATE, uid=0, gid=0)]
        return parents, name

    def _parents(self, names: list[bytes], file: Inode, txn: Txn) -> list[_Directory]:
        """Return directories that admit the file's owner only if those with these names did."""
        parents = []
        directory: int | None = ROOT_INO
        for name in names:
            entry = None if directory is None else self._namespace.find(txn, directory, name)
            directory = None if entry is None else entry[1]
            parents.append(_parent_for(file, name, directory, txn))
        return parents

    def _extend(
        self,
        session: Session,
        plan: _CopyPlan,
        size: int,
        end: int,
        new: list[extents.Extent],
        txn: Txn,
    ) -> None:
        """Extend a copy from `size` to `end`, unless an earlier attempt or a user changed it."""
        if not size and find_inode(txn, plan.ino) is None:
            self._insert(session, plan, txn)
        inode = get_inode(txn, plan.ino)
        if inode.kind == REG and inode.size == size < end and (size or not inode.dataver):
            txn.extend([extent.put(plan.ino) for extent in new])
            self._grow(txn, plan.ino, end, sum(extent.length for extent in new))

    def _overwrite(self, ino: int, new: list[extents.Extent], txn: Txn) -> None:
        size = get_inode(txn, ino).size
        added = write_extents(txn, ino, new)
        self._grow(txn, ino, max(size, new[-1].end), added)

    def _grow(self, txn: Txn, ino: int, size: int, added: int) -> None:
        """Update the inode and the usage after `added` bytes that were no data have become so."""
        inode = get_inode(txn, ino)
        gaps = size - held.data_bytes(inode) - added
        patch_inode(
            txn,
            ino,
            (items.F_SIZE, fx.SET, size),
            (items.F_DATAVER, fx.ADD, 1),
            (items.F_FLAGS, fx.SET, holes.noted(inode.flags, inode.dataver + 1, gaps)),
        )
        self._namespace.charge(txn, size - inode.size, 0, held=added, admitted=True)

    def _insert(self, session: Session, plan: _CopyPlan, txn: Txn) -> None:
        root = get_inode(txn, ROOT_INO)
        stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(self._now // 10**9))
        own_name = f"{stamp}-uid{plan.inode.uid}-{self._sid:x}".encode()
        top = _Directory(LOST_AND_FOUND, _TOP, root.uid, root.gid)
        own = _Directory(own_name, _PRIVATE, plan.inode.uid, plan.inode.gid)
        parent = self._directory(session, txn, ROOT_INO, top, _may_hold_copies)
        for directory in (own, *plan.parents):
            parent = self._directory(session, txn, parent, directory, _has_same_access)
        name = plan.name
        while self._namespace.find(txn, parent, name) is not None:
            name = _other_name(name)
        self._namespace.adopt(txn, parent, name, plan.ino, plan.inode, self._now, admitted=True)
        for key, value in plan.extras:
            txn.put(plan.ino.to_bytes(8) + key[8:], value)

    def _directory(
        self,
        session: Session,
        txn: Txn,
        parent: int,
        wanted: _Directory,
        fits: Callable[[Inode, _Directory], bool],
    ) -> int:
        """Find or create a directory. A name that is taken by anything else is passed over."""
        name = wanted.name
        while (entry := self._namespace.find(txn, parent, name)) is not None:
            _, ino, kind = entry
            if kind == DIR and fits(get_inode(txn, ino), wanted):
                return ino
            name = _other_name(name)
        ino = session.mint_ino()
        now = self._now
        new = Inode(
            DIR, wanted.mode, wanted.uid, wanted.gid, nlink=2, atime=now, mtime=now, btime=now
        )
        if wanted.access_acl is not None:
            new.flags = FLAG_XATTRS
            txn.put(items.xattr_key(ino, acl.ACCESS), wanted.access_acl)
        self._namespace.adopt(txn, parent, name, ino, new, now, admitted=True)
        return ino


def _parent_for(file: Inode, name: bytes, original: int | None, txn: Txn) -> _Directory:
    """Return the copy of a directory above `file`. `original` is None if it is unknown."""
    private = _Directory(name, _PRIVATE, file.uid, file.gid)
    if original is None:
        return _Directory(name, _PRIVATE, uid=0, gid=0)
    inode = get_inode(txn, original)
    if file.uid in (0, inode.uid):
        return private
    access_acl = txn.get(items.xattr_key(original, acl.ACCESS))
    if access_acl is None and inode.mode & _PASSABLE == _PASSABLE:
        return private
    # Only the kernel knows the owner's groups, so it must decide as it did for the original.
    return _Directory(name, inode.mode, inode.uid, inode.gid, access_acl)


def _has_same_access(existing: Inode, wanted: _Directory) -> bool:
    if wanted.mode == _PRIVATE:  # The files of one owner can have different groups.
        return (existing.uid, existing.mode) == (wanted.uid, wanted.mode)
    return (existing.uid, existing.gid, existing.mode) == (wanted.uid, wanted.gid, wanted.mode)


def _may_hold_copies(existing: Inode, wanted: _Directory) -> bool:
    """Whether all owners can reach their copies in it, and no other user can replace them.

    `dfs fsck --repair` creates a private `lost+found`, whose files must not become accessible.
    """
    is_trusted = existing.uid in (0, wanted.uid) and not existing.mode & _SHARED_WRITE
    return is_trusted and existing.mode & _PASSABLE == _PASSABLE


def _other_name(name: bytes) -> bytes:
    """Return the next name to try, which is different and not too long."""
    return name + b"~" if len(name) < items.MAX_NAME else b"~"


def _scan_changes(txn: Txn, group: bytes, after: bytes, limit: int) -> list[Item]:
    """Like `Txn.scan`, but omit the items of the tree, so that no tree node is needed."""
    start = after + b"\0" if after else group
    keys = txn.view.changed_between(start, items.group_end(group))
    changes = ((key, txn.view.changed(key)) for key in keys)
    present = ((key, value) for key, value in changes if value is not None)
    return list(islice(present, limit))


def _extras(ino: int, inode: Inode, txn: Txn) -> list[tuple[bytes, bytes]]:
    """Return the items that a copy gets besides its inode and its extents."""
    extras = []
    if inode.flags & FLAG_XATTRS:
        xattrs = txn.scan(items.group(ino, items.XATTR))
        extras = [item for item in xattrs if item[0].startswith(items.xattr_key(ino, b"user."))]
    if inode.kind == LNK:
        extras += txn.scan(items.group(ino, items.SYMLINK))
    return extras


def _empty_copy(original: Inode, extras: list[tuple[bytes, bytes]]) -> Inode:
    """Return the inode for a copy that has these items and no data yet."""
    inode = Inode.decode(original.encode())
    has_xattrs = any(key[fx.TYPE_BYTE] == items.XATTR for key, _ in extras)
    inode.flags = FLAG_XATTRS if has_xattrs else 0
    inode.dataver = 0
    inode.nlink = 1
    if inode.kind != LNK:
        inode.mode &= _PRIVATE
        inode.size = 0
    return inode
