"""Restores a file or a directory tree from a restore point, without copying file data.

A restore copies the items of each inode under a new inode number. Only ctime changes, so that
backup tools notice the file. The tree is built under the name `.dfs-restore-*` and renamed at the
end, so the target never shows a partial tree. Every transaction leaves a consistent volume. A file
with unreadable data is reported and skipped.

No current tree may refer to the chunks, so the collector could delete them once the restore point
expires. Each chunk is therefore renewed before a commit refers to it.
"""

import contextlib
import errno
import os
from collections import Counter
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.formatting import count, printable
from dfs.base.ids import ROOT_INO
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.renewal import renew_chunks
from dfs.client.data.contents import next_extents
from dfs.client.data.quotas.quota import read_limits
from dfs.client.data.replication import read_copies
from dfs.client.filesystem import FileSystem
from dfs.client.history.restored_permissions import (
    PermissionChooser,
    RestoreRule,
    without_new_readers,
)
from dfs.client.paths import resolve_parent, split, visit_directory
from dfs.client.posix.attributes import FLAG_XATTRS, Attr, fs_error, get_inode, patch_inode
from dfs.client.posix.held_bytes import extra_of
from dfs.client.posix.namespace import RENAME_EXCHANGE, RENAME_NOREPLACE
from dfs.client.session.view.fixed import FixedSession
from dfs.client.treeremoval import remove_tree
from dfs.errors import (
    AlreadyExists,
    DfsError,
    FsError,
    InvalidArgument,
    Outdated,
    from_wire,
    to_wire,
)
from dfs.system.scratch import Scratch, ScratchMap
from dfs.system.scratch_list import ScratchList
from dfs.volume import effects as fx
from dfs.volume import extents, items
from dfs.volume.directory_quotas import decode_quotas
from dfs.volume.grants.coverage import ancestry
from dfs.volume.held import RESERVED, attribute_bytes, data_bytes, extra_bytes
from dfs.volume.items import DIR, IN_CHUNK, LNK, REG, Inode
from dfs.volume.overlay import Item
from dfs.volume.view import Txn

PAGE = 1000  # entries of a directory, or extents of a file, that are read at once
XATTR_PAGE = 100  # extended attributes likewise: each may be 63 KiB
BATCH = 200  # inodes in one transaction
BATCH_BYTES = 512 << 10  # of items in one transaction
CLEANUP_TIMEOUT = 30.0  # seconds for removing an unfinished restore
INTO_ITSELF = "a directory cannot be copied into itself: choose a target outside it"


@dataclass(slots=True)
class RestoreProgress:
    """The running totals of a restore."""

    files: int = 0  # all inodes except directories
    directories: int = 0
    bytes: int = 0


class _Node(NamedTuple):
    """An inode that is to be created."""

    parent: int
    name: bytes
    ino: int
    inode: Inode
    items: list[tuple[bytes, bytes]]  # the target of a symbolic link
    path: bytes  # relative to the restored path, for messages


@dataclass(slots=True)
class _Batch:
    """The contents of the next transaction."""

    nodes: list[_Node] = field(default_factory=list)
    links: list[tuple[int, int, bytes, bytes]] = field(default_factory=list)
    """Inode, parent, name and path."""
    items: list[tuple[bytes, bytes]] = field(default_factory=list)
    """Extents and extended attributes of inodes that are there, or are among `nodes`."""
    size: int = 0  # bytes


class Restore:
    """One restore from the read-only `past` into `fs`, which is the same volume or a clone.

    Another volume must have the same salt, because name hashes and chunk IDs depend on it. Hard
    links from outside the restored tree are not restored. A chunk that fewer than W servers have is
    stored again.

    What the restore replaces stays until the final rename, so the volume can exceed its quota while
    both exist. It also stays if a file was skipped, because it may be worth more than the
    incomplete copy. `kill -9` leaves the temporary name behind.
    """

    def __init__(
        self,
        past: FileSystem,
        fs: FileSystem,
        chunks: ChunkClient,
        done: RestoreProgress,
        *,
        unreadable: Callable[[bytes, FsError], None],
        rule: RestoreRule | None = without_new_readers,
    ) -> None:
        """`chunks` is the chunk client of `fs`. `done` is updated as the restore proceeds.

        `unreadable(relative path, error)` is called for each skipped file, and may raise to abort.
        Without a `rule`, all entries get exactly their old permissions.
        Raises `InvalidArgument` if the volumes cannot share chunks.
        """
        if past.session.params["salt"] != fs.session.params["salt"]:
            raise InvalidArgument(
                "the two volumes share no data, because neither is a clone of the other: copy with"
                " `dfs get --at` and `dfs put`"
            )
        self._past = past
        self._fs = fs
        self._chunks = chunks
        self._clock = fs.session.cluster.clock
        self._done = done
        self._permissions = PermissionChooser(past, fs, rule)
        # The new numbers of hard links, by the old number and any change of their permissions.
        self._linked = ScratchMap[bytes, int](Scratch())
        self._directories = ScratchList[tuple[int, int]]()  # with the mtimes to set in the end
        self._batch = _Batch()
        self._unreadable = unreadable
        # The new numbers of the files that are left out, with the encoded errors.
        self._lost = ScratchMap[int, tuple[int, str, tuple[object, ...]]](Scratch())
        self._lost_count = 0
        self._replaced = (0, 0)  # bytes and inodes that are removed in the end
        self._made = (0, 0)  # bytes and inodes that take their place, so far
        self._begun: _Node | None = None  # the last file of which only a part was in one batch

    async def restore(
        self, source: Attr, target: bytes, *, force: bool, parents: bool
    ) -> tuple[int, int]:
        """Call `run`, after `restore_parents` if `parents` is set.

        Returns the redundancy class of the restored data, and the one that the volume asks for.
        """
        then = await read_copies(self._past.session)
        now = await read_copies(self._fs.session)
        if parents:
            await self.restore_parents(target)
        await self.run(source, target, force=force)
        default = self._fs.session.cluster.get_map().n
        return then or default, now or default

    async def run(self, source: Attr, target: bytes, *, force: bool = False) -> None:
        """Restore the inode `source` to the path `target`.

        Raises `FsError`, or `AlreadyExists` if the target exists and `force` is not set. A restore
        that has skipped files never replaces an existing target.
        """
        fs = self._fs
        parent, name = await resolve_parent(fs, target)
        there = await fs.find(parent, name)
        if there is not None and not force:
            raise AlreadyExists(f"{target!r} exists already")
        self._made = self._replaced = (0, 0)
        await self._permissions.begin(source, target, parent, there)
        if there is not None and (
            await fs.session.read(partial(_check_directory_quotas, replaced=there.ino))
            or any(await read_limits(fs.session))
        ):
            self._replaced = await _freed_by(fs, there)
        temporary = b".dfs-restore-%016x" % fs.session.cluster.random.getrandbits(64)
        place = b"/".join((*split(target)[:-1], temporary))
        try:
            await self.copy_into(source.ino, parent, temporary)
            await self._rename(parent, temporary, name, force=force)
            if await fs.find(parent, temporary) is not None:
                await remove_tree(fs, place)  # what was replaced
        except BaseException:
            with trio.CancelScope(deadline=trio.current_time() + CLEANUP_TIMEOUT, shield=True):
                if await fs.find(parent, temporary) is not None:
                    await remove_tree(fs, place)
            raise

    async def restore_parents(self, path: bytes) -> None:
        """Recreate the missing ancestors of a path that has no symbolic links. Raises `FsError`."""
        then = now = ROOT_INO
        for name in split(path)[:-1]:
            then = (await self._past.lookup(then, name)).ino
            there = await self._fs.find(now, name)
            if there is not None and not there.is_dir:
                raise FsError(
                    f"its ancestor {printable(os.fsdecode(name))} is no longer a directory: restore"
                    " to another path",
                    errno.ENOTDIR,
                )
            if there is not None:
                now = there.ino
            else:
                _, now = await self._add(now, name, then, b"")
            await self._commit()
        await self._set_times()

    async def _rename(self, parent: int, temporary: bytes, name: bytes, *, force: bool) -> None:
        fs = self._fs
        while True:
            there = await fs.find(parent, name)
            if there is not None and not force:
                raise AlreadyExists(f"{name!r} exists already")
            if there is not None and self._lost:
                raise FsError(
                    f"the target is unchanged, because {count(self._lost_count, 'file')} cannot be"
                    " restored: restore the other files to another path",
                    errno.EIO,
                )
            flags = RENAME_NOREPLACE if there is None else RENAME_EXCHANGE
            try:
                await fs.rename(parent, temporary, parent, name, flags)
            except FsError as e:  # another client created or removed the target meanwhile
                if e.errno not in (errno.EEXIST, errno.ENOENT):
                    raise
                if await fs.find(parent, temporary) is None:
                    raise
            else:
                return

    # ------------------------------------------------------------------ copying

    async def copy_into(self, top: int, parent: int, name: bytes) -> None:
        """Copy the inode `top` to a new name. Unlike `run`, an error leaves a partial copy."""
        pending = ScratchList([(*await self._add(parent, name, top, b""), b"")])
        while pending:
            old, new, path = pending.pop()
            group = items.group(old, items.ENTRY)
            after = b""
            while page := await self._page(group, after):
                after, _ = page[-1]
                for _, value in page:
                    for below, ino, kind in items.decode_entries(value):
                        place = path + b"/" + below
                        added = await self._add(new, below, ino, place)
                        if kind == DIR:
                            pending.append((*added, place))
        await self._commit()
        await self._set_times()

    async def _set_times(self) -> None:
        """Restore the mtime of directories, which creating their entries has changed."""
        while self._directories:
            part = [self._directories.pop() for _ in range(min(BATCH, len(self._directories)))]

            def set_times(txn: Txn, part: list[tuple[int, int]] = part) -> None:
                for ino, mtime in part:
                    patch_inode(txn, ino, (items.F_MTIME, fx.LAST, mtime))

            await self._fs.session.transact(set_times)

    async def _page(self, group: bytes, after: bytes) -> list[tuple[bytes, bytes]]:
        """Return a group's next items in the restore point; empty at the end."""
        most = XATTR_PAGE if group[-1] == items.XATTR else PAGE
        return await self._past.session.read(lambda txn: txn.scan(group, after, most))

    async def _item_page(
        self, group: bytes, last: Item | None, inode: Inode, path: bytes
    ) -> list[Item]:
        """Return the extents or extended attributes after `last` of `inode`, which is at `path`."""
        after, _ = last or (b"", b"")
        return await self._page(group, after)

    async def _add(self, parent: int, name: bytes, old: int, path: bytes) -> tuple[int, int]:
        """Queue an inode, or another link to it. Return its old and its new number."""
        inode, below = await self._past.session.read(lambda txn: _inode(txn, old))
        chosen = await self._permissions.choose(parent, name, old, inode, path)
        acls = chosen.acls
        link = repr((old, acls and (inode.uid, inode.gid, inode.mode, acls))).encode()
        batch = self._batch
        ino = self._linked.get(link)
        if ino is not None and (why := self._lost.get(ino)):
            self._unreadable(path, _not_restored(from_wire(*why)))
        elif ino is not None:
            batch.links.append((ino, parent, name, path))
        else:
            ino = await self._fs.session.allocate_ino()
            if inode.nlink > 1 and inode.kind != DIR:
                self._linked[link] = ino
            self._permissions.created(ino, chosen)
            if inode.kind == DIR:  # it is made empty, and a file with a single name
                inode.nlink = 2
                inode.size = 0
                self._directories.append((ino, inode.mtime))
            else:
                inode.nlink = 1
            own = [(_renumbered(key, ino), value) for key, value in below]
            node = _Node(parent, name, ino, inode, own, path)
            batch.nodes.append(node)
            batch.size += sum(len(key) + len(value) for key, value in own)
            for key, value in acls.items():
                if value is not None:
                    inode.flags |= FLAG_XATTRS
                    batch.items.append((items.xattr_key(ino, key), items.encode_xattr(value)))
                    batch.size += len(value)
            if inode.flags & FLAG_XATTRS:
                await self._add_items(items.group(old, items.XATTR), node, omit=acls)
            if inode.kind == REG and inode.dataver:
                await self._add_items(items.group(old, items.EXTENT), node)
        batch = self._batch
        if len(batch.nodes) + len(batch.links) >= BATCH or batch.size >= BATCH_BYTES:
            await self._commit()
        return old, ino

    def _count(self, inode: Inode, sign: int = 1) -> None:
        """Add an inode to the totals, or subtract it."""
        if inode.kind == DIR:
            self._done.directories += sign
        else:
            self._done.files += sign
            if inode.kind == REG:
                self._done.bytes += sign * inode.size

    async def _add_items(self, group: bytes, node: _Node, omit: Container[bytes] = ()) -> None:
        """Add an inode's extents or extended attributes, in as many transactions as they need."""
        last: Item | None = None
        while page := await self._item_page(group, last, node.inode, node.path):
            last = page[-1]
            for key, value in page:
                if key[fx.TYPE_BYTE] == items.XATTR and key[items.GROUP_SIZE :] == RESERVED:
                    continue  # Like any copy, the file reserves no space beyond its end.
                if key[items.GROUP_SIZE :] in omit:
                    continue
                self._batch.items.append((_renumbered(key, node.ino), value))
                self._batch.size += len(key) + len(value)
                if self._batch.size >= BATCH_BYTES:
                    self._begun = node
                    await self._commit()
                    if node.ino in self._lost:
                        return

    async def _commit(self) -> None:
        batch = self._batch
        self._batch = _Batch()
        if not (batch.nodes or batch.links or batch.items):
            return
        now = self._clock.time_ns()
        namespace = self._fs.namespace

        def make(txn: Txn) -> tuple[int, int]:
            attributes = _attribute_bytes(batch.items)
            made = self._admit(txn, batch.nodes, attributes)
            namespace.charge(txn, 0, 0, held=attributes, admitted=True)
            for node in batch.nodes:
                namespace.adopt(
                    txn, node.parent, node.name, node.ino, node.inode, now, admitted=True
                )
                for key, value in node.items:
                    txn.put(key, value)
            for key, value in batch.items:
                txn.put(key, value)
            for ino, parent, name, _ in batch.links:
                namespace.link(txn, ino, parent, name, now)
            return made

        while True:
            lost: dict[bytes, DfsError] = {}
            references = (_chunk(key, value) for key, value in batch.items)
            chunks = {chunk_id: length for chunk_id, _, length in filter(None, references)}
            try:
                least = self._fs.session.min_gc_epoch
                oldest = await renew_chunks(
                    self._chunks, self._clock, chunks, least=least, lost=lost
                )
            except FsError:
                raise
            except DfsError as e:
                raise self._past.session.unreadable("a part of the data", e) from e
            if lost:
                await self._leave_out(batch, lost)
                continue
            with contextlib.suppress(Outdated):  # a GC cycle has begun meanwhile
                self._made = await self._fs.session.transact(make, oldest=oldest)
                for node in batch.nodes:
                    self._count(node.inode)
                return

    def _admit(self, txn: Txn, nodes: list[_Node], attributes: int = 0) -> tuple[int, int]:
        """Return the bytes and inodes with these added. Raises EDQUOT or ENOSPC if too many.

        What is replaced does not count, and a restore that adds nothing works even over the quota.
        """
        size = attributes + sum(data_bytes(node.inode) for node in nodes)
        made_bytes, made_inodes = self._made
        made_bytes += size
        made_inodes += len(nodes)
        quota = self._fs.namespace.quota
        freed = self._replaced
        if (size or nodes) and quota.limited:
            sizes = [node.inode.size for node in nodes if node.inode.kind == REG]
            quota.admit_size(txn.get, max(sizes, default=0), sum(sizes))
            freed_bytes, freed_inodes = freed
            more_bytes = size if made_bytes > freed_bytes else 0
            more_inodes = len(nodes) if made_inodes > freed_inodes else 0
            quota.admit_within(txn, txn.get, more_bytes, more_inodes, freed)
            if nodes:
                quota.admit_in(txn, nodes[0].parent, more_bytes, more_inodes, freed)
        return made_bytes, made_inodes

    async def _leave_out(self, batch: _Batch, lost: dict[bytes, DfsError]) -> None:
        """Remove the files with unreadable chunks from a batch, and report them.

        Raises the error instead if it concerns the restored file itself.
        """
        files: dict[int, FsError] = {}
        for key, value in batch.items:
            chunk = _chunk(key, value)
            if chunk is None:
                continue
            chunk_id, _, _ = chunk
            if chunk_id in lost:
                ino = int.from_bytes(key[:8], "big")
                files[ino] = _not_restored(lost[chunk_id])
                self._lost[ino] = to_wire(lost[chunk_id])
        self._lost_count += len(files)
        batch.items = [
            (key, value)
            for key, value in batch.items
            if int.from_bytes(key[:8], "big") not in files
        ]
        gone = {node.path: node.ino for node in batch.nodes if node.ino in files}
        gone |= {path: ino for ino, _, _, path in batch.links if ino in files}
        begun = self._begun
        if begun is not None and begun.ino in files and begun.path not in gone:
            gone[begun.path] = begun.ino  # its first part was committed
            await self._fs.unlink(begun.parent, begun.name)
            self._count(begun.inode, -1)
        batch.nodes = [node for node in batch.nodes if node.ino not in files]
        batch.links = [link for link in batch.links if link[0] not in files]
        if b"" in gone:
            raise files[gone[b""]]
        for path, ino in gone.items():
            self._unreadable(path, files[ino])


class LiveCopy(Restore):
    """A copy by reference: a restore whose source may be a live volume, even the target's.

    A tree is not copied at one point in time, but each file is. A name that is removed during the
    copy is skipped. A file that changes while its extents are read fails the copy with EBUSY.
    """

    async def run(self, source: Attr, target: bytes, *, force: bool = False) -> None:
        """See `Restore.run`. Raises EINVAL if the target is inside the source."""
        past = self._past
        fs = self._fs
        if fs.read_only:
            raise fs_error(errno.EROFS)
        await past.files.writeback.commit_all()
        await past.session.refresh()
        live = not isinstance(past.session, FixedSession)
        if source.is_dir and live and past.session.volume == fs.session.volume:
            above, _ = await resolve_parent(fs, target)
            while above not in (source.ino, ROOT_INO):
                above = (await fs.lookup(above, b"..")).ino
            if above == source.ino:
                raise FsError(INTO_ITSELF, errno.EINVAL)
        await super().run(source, target, force=force)

    async def _add(self, parent: int, name: bytes, old: int, path: bytes) -> tuple[int, int]:
        if self._directories and old == self._directories[0][0]:  # moved there during the copy
            raise FsError(INTO_ITSELF, errno.EINVAL)
        key = items.inode_key(old)
        if path and await self._past.session.read(lambda txn: txn.get(key)) is None:
            return old, 0  # a removed directory has no entries that would need the new number
        return await super()._add(parent, name, old, path)

    async def _item_page(
        self, group: bytes, last: Item | None, inode: Inode, path: bytes
    ) -> list[Item]:
        if last is not None and group[-1] == items.EXTENT:
            page = await self._past.session.read(partial(_extents_after, last))
        else:
            page = await super()._item_page(group, last, inode, path)
        if group[-1] == items.EXTENT:
            key = items.inode_key(int.from_bytes(group[:8], "big"))
            value = await self._past.session.read(lambda txn: txn.get(key))
            now = None if value is None else Inode.decode(value)
            if now is None or (now.dataver, now.size) != (inode.dataver, inode.size):
                raise FsError(
                    f"{printable(os.fsdecode(path[1:])) or 'the file'} changed while it was being"
                    " copied: try again, or copy from a snapshot",
                    errno.EBUSY,
                )
        return page


def _extents_after(last: Item, txn: Txn) -> list[Item]:
    """Return the next extents of a live file, from the offset at which the extent `last` ends."""
    key, _ = last
    ino, _, _ = items.split_key(key)
    (copied,) = extents.decode([last])
    puts = [e.put(ino) for e in next_extents(txn, ino, copied.end, items.MAX_OFFSET, PAGE)]
    return [(key, value) for _, key, value in puts]


def _not_restored(why: DfsError) -> FsError:
    error = FsError(f"not restored, because its data cannot be read: {why}", errno.EIO)
    error.__cause__ = why
    return error


def _check_directory_quotas(txn: Txn, replaced: int) -> bool:
    """Return whether the volume has directory quotas. Raises EBUSY if one would lose its directory.

    Restored directories are new inodes, to which no quota applies.
    """
    quotas = decode_quotas(txn.get(items.DIRECTORY_QUOTAS_KEY))
    if any(replaced in ancestry(txn.view, ino) for ino in quotas):
        raise FsError(
            "the target is or contains a directory with a quota, which the restored directory would"
            " not have: restore the paths below it, or remove the quota and set it again later",
            errno.EBUSY,
        )
    return bool(quotas)


async def _freed_by(fs: FileSystem, top: Attr) -> tuple[int, int]:
    """The bytes and inodes that removing a file or a tree frees: not those with other names."""
    size = inodes = 0
    names = ScratchMap[int, int](Scratch())  # seen so far, of the files that have several
    directories = ScratchList[tuple[int, int]]()  # with their sizes
    with_extras = ScratchList[tuple[int, int]]()  # likewise

    def add(attr: Attr) -> None:
        nonlocal size, inodes
        if attr.is_dir:
            directories.append((attr.ino, attr.size))
        elif attr.nlink > 1:
            names[attr.ino] = seen = (names.get(attr.ino) or 0) + 1
            if seen != attr.nlink:
                return
        if attr.is_file:
            size += attr.size - attr.holes
        inodes += 1
        if attr.has_xattrs:
            with_extras.append((attr.ino, attr.size))

    add(top)
    while directories:
        await visit_directory(fs, *directories.pop(), lambda entry: add(entry[1]))
    while with_extras:
        ino, file_size = with_extras.pop()
        size += await fs.session.read(partial(extra_of, ino=ino, size=file_size))
    return size, inodes


def _attribute_bytes(found: list[tuple[bytes, bytes]]) -> int:
    """The bytes that the XATTR items among these add to the usage."""
    by_inode: Counter[bytes] = Counter()
    for key, value in found:
        if key[fx.TYPE_BYTE] == items.XATTR:
            by_inode[key[:8]] += attribute_bytes(key, value)
    return sum(extra_bytes(0, size, 0) for size in by_inode.values())


def _chunk(key: bytes, value: bytes) -> tuple[bytes, int, int] | None:
    """Return (ID, offset, length) of the chunk that an item references, if any."""
    if key[fx.TYPE_BYTE] != items.EXTENT:
        return None
    fields = items.decode_extent(value)
    if fields[IN_CHUNK] == 0:  # The data is inline.
        return None
    _, _, chunk_id, offset, length = fields
    return chunk_id, offset, length


def _inode(txn: Txn, ino: int) -> tuple[Inode, list[tuple[bytes, bytes]]]:
    """An inode, with its target if it is a symbolic link."""
    inode = get_inode(txn, ino)
    return inode, txn.scan(items.group(ino, items.SYMLINK)) if inode.kind == LNK else []


def _renumbered(key: bytes, ino: int) -> bytes:
    """The key of the same item of another inode."""
    return ino.to_bytes(8, "big") + key[8:]
