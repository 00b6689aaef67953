"""Saving this client's version of the files whose changes were rejected.

A copy lies beside the original as NAME.recovered-ID. A directory that the volume lacks is copied in
the same way, with its permissions, and the files in it keep their names. A copy of a file has only
its owner's permissions, because another client may have restricted the original in the meantime.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import trio

from dfs.client.chunks.store import ChunkStore
from dfs.client.data.inode_paths import InodePaths
from dfs.client.posix.attributes import FLAG_XATTRS, get_inode, patch_inode
from dfs.client.posix.namespace import Namespace
from dfs.client.reintegration.merge import find_inode
from dfs.client.reintegration.old_view import read_view
from dfs.client.reintegration.replay import renew_extents
from dfs.client.session.session import Session
from dfs.errors import DfsError, NotFound
from dfs.volume import effects as fx
from dfs.volume import extents, items
from dfs.volume.items import DIR, LNK, REG, Inode
from dfs.volume.view import Txn, View

log = logging.getLogger(__name__)
Step = Callable[[Txn], None]

PARALLEL = 64  # files that are copied at once, and so share commits
PAGE = 128  # extents per transaction


class SavedCopy(NamedTuple):
    """A copy in the volume."""

    ino: int
    whole: bool  # False: garbage collection had deleted a part of the data


class ConflictCopies:
    """Copies inodes from a lost session's view. Every step can be repeated without harm."""

    def __init__(
        self, view: View, paths: InodePaths, namespace: Namespace, chunks: ChunkStore
    ) -> None:
        self.saved: dict[int, SavedCopy] = {}  # by the original inode
        self._numbers: dict[int, int] = {}  # original inode -> that of its copy
        self._view = view
        self._paths = paths
        self._namespace = namespace
        self._chunks = chunks

    async def save(self, session: Session, inos: Sequence[int]) -> None:
        """Copy these inodes, as far as their data exists. Raises `DfsError`."""
        for original, copy in [*self._numbers.items()]:  # from an interrupted attempt
            inode = await session.read(partial(find_inode, ino=copy))
            if inode is None or not inode.nlink:  # A user may have removed it.
                del self._numbers[original]
        left = [ino for ino in reversed(inos) if ino not in self.saved]
        failures: list[DfsError] = []

        async def work() -> None:
            while left and not failures:
                ino = left.pop()
                try:
                    await self._save(session, ino)
                except NotFound as e:
                    log.warning("inode %x cannot be saved whole: %s", ino, e)
                except DfsError as e:
                    self.saved.pop(ino, None)
                    failures.append(e)

        async with trio.open_nursery() as nursery:
            for _ in range(min(PARALLEL, len(left))):
                nursery.start_soon(work)
        for error in failures:
            raise error

    async def _save(self, session: Session, ino: int) -> None:
        """Copy one inode. The copy grows in steps, of which the first also creates it."""
        size = (await read_view(session, self._view, partial(get_inode, ino=ino))).size
        whole, after, copied, group = True, b"", 0, items.group(ino, items.EXTENT)
        while True:
            scan = partial(Txn.scan, group=group, after=after, limit=PAGE)
            page = await read_view(session, self._view, scan)
            found, last = extents.decode(page), len(page) < PAGE
            oldest, gone = await renew_extents(session, self._chunks, found)
            whole = whole and not gone
            kept = [extent for extent in found if extent.chunk_id not in gone]
            if kept or whole:
                steps = [] if ino in self.saved else await self._plan_creation(session, ino)
                copy, end = self._numbers[ino], size if last else found[-1].end
                steps.append(partial(self._extend, copy, copied, end, kept))
                await session.transact(partial(_run_all, steps), oldest=oldest)
                self.saved[ino], copied = SavedCopy(copy, whole and last), end
            if last:
                return
            after = page[-1][0]

    async def _plan_creation(self, session: Session, ino: int) -> list[Step]:
        """Return the steps that create an empty copy, and the directories that it lacks."""
        missing: list[tuple[int, bytes]] = []
        while not missing or not await session.read(partial(find_inode, ino=ino)):
            parent, name = await read_view(session, self._view, partial(self._paths.place, ino))
            missing.append((ino, name))
            ino = parent
        parent, now = ino, session.cluster.clock.time_ns()
        steps: list[Step] = []
        for original, name in reversed(missing):
            inode, extras = await read_view(session, self._view, partial(_attributes, original))
            copy = self._numbers.setdefault(original, await session.allocate_ino())
            place = parent, name if steps else _copy_name(name, copy)
            steps.append(partial(self._insert, place, copy, inode, extras, now))
            parent = copy
        return steps

    def _extend(self, ino: int, size: int, end: int, new: list[extents.Extent], txn: Txn) -> None:
        """Extend a copy from `size` to `end`, unless an earlier attempt or a user changed it."""
        inode = get_inode(txn, ino)
        if inode.kind == REG and inode.size == size < end and (size or not inode.dataver):
            txn.extend([extent.put(ino) for extent in new])
            patch_inode(txn, ino, (items.F_SIZE, fx.SET, end), (items.F_DATAVER, fx.ADD, 1))
            self._namespace.charge(txn, end - size, 0, admitted=True)

    def _insert(
        self,
        place: tuple[int, bytes],
        ino: int,
        inode: Inode,
        extras: list[tuple[bytes, bytes]],
        now: int,
        txn: Txn,
    ) -> None:
        if find_inode(txn, ino) is None:
            parent, name = place
            while self._namespace.find(txn, parent, name) is not None:
                name = _copy_name(b"_" + name, ino)
            self._namespace.adopt(txn, parent, name, ino, inode, now, admitted=True)
            for key, value in extras:
                txn.put(ino.to_bytes(8) + key[8:], value)


def _copy_name(name: bytes, ino: int) -> bytes:
    suffix = b".recovered-%x" % ino
    end = items.MAX_NAME - len(suffix)
    while 0 < end < len(name) and name[end] & 0xC0 == 0x80:  # Do not cut a UTF-8 character.
        end -= 1
    return name[:end] + suffix


def _attributes(ino: int, txn: Txn) -> tuple[Inode, list[tuple[bytes, bytes]]]:
    """The inode for a copy, and the items that go with it."""
    inode = get_inode(txn, ino)
    extras = txn.scan(items.group(ino, items.XATTR)) if inode.flags & FLAG_XATTRS else []
    if inode.kind == DIR:
        inode.nlink = 2
    else:
        extras = [item for item in extras if item[0].startswith(items.xattr_key(ino, b"user."))]
        inode.mode, inode.nlink = inode.mode & (0o777 if inode.kind == LNK else 0o700), 1
    inode.flags, inode.dataver = FLAG_XATTRS if extras else 0, 0
    if inode.kind == LNK:
        extras += txn.scan(items.group(ino, items.SYMLINK))
    else:
        inode.size = 0
    return inode, extras


def _run_all(steps: list[Step], txn: Txn) -> None:
    for step in steps:
        step(txn)
