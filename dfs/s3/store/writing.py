"""Writing an object or a part: the content comes first, and one transaction publishes it.

Each write creates a new inode, so the old and the new content both count towards the quota until
the upload has ended. Up to 4 KiB stay in memory until then, unless the volume is encrypted. The
unnamed files of a killed gateway are orphans, which any writer of the volume purges
(`dfs.client.data.orphans`).
"""

import contextlib
import errno
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from functools import partial

from dfs.base.codec import Buffer
from dfs.base.ids import ROOT_INO
from dfs.client.data.contents import INLINE
from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import get_attr, get_inode, set_attr
from dfs.client.posix.permission_rule import like_original, replacing
from dfs.client.posix.permissions import (
    FilePermissions,
    change_permissions,
    get_permissions,
    get_windows_acl,
    keep_windows_acl,
)
from dfs.errors import FsError
from dfs.s3.deadline import answer_within
from dfs.s3.errors import S3Error
from dfs.s3.store import records
from dfs.s3.store.keys import KeyPath, shown
from dfs.s3.store.objects import ALWAYS, Condition, ObjectInfo
from dfs.s3.store.reading import OpenObject, release
from dfs.s3.store.records import ObjectRecord
from dfs.s3.store.sharing import SourceRange, can_share, share
from dfs.s3.store.tree import IsOpen, ObjectTree
from dfs.volume import extents
from dfs.volume.items import REG
from dfs.volume.view import Txn

UNDO_TIMEOUT = 1.0  # seconds to remove a file whose creation timed out; else it stays an orphan


class ObjectDraft:
    """Content that is not visible yet. Call one of `write`, `copy` and `join`, then `publish`.

    Small content stays in memory. Other content goes to an unnamed file, which the file system
    deletes if the draft is abandoned or its process dies.
    """

    def __init__(self, tree: ObjectTree, path: KeyPath, condition: Condition) -> None:
        self._tree = tree
        self._fs = tree.fs
        self._path = path
        self._condition = condition
        self._inline_limit = INLINE if tree.fs.stores_inline and not path.is_dir else 0
        self._inline = b""
        self._size = 0
        self._ino = 0
        self._handle: int | None = None

    async def write(self, blocks: AsyncIterable[Buffer], length: int | None) -> None:
        """Take the content from a stream. A known `length` allows a refusal before it is read."""
        if length is not None and length > self._inline_limit:
            await self._create_file()  # its commit also brings the usage up to date

            def admit(txn: Txn) -> None:
                self._fs.quota.admit_within(txn, txn.get, length, 0)
                self._admit_in_directory(txn, length)

            await self._check_quota(admit)
        async for block in blocks:
            if self._handle is None and self._size + len(block) <= self._inline_limit:
                self._inline += block
            elif self._handle is None:
                await self._fs.write(await self._create_file(), 0, self._inline + block)
            else:
                await self._fs.write(self._handle, self._size, block)
            self._size += len(block)

    async def copy(self, source: OpenObject, start: int, end: int) -> None:
        """Take the content from a range of an object, by reference if possible."""
        fs = self._fs
        if end - start <= INLINE or not can_share(source.fs, fs):
            async with contextlib.aclosing(source.read(start, end)) as blocks:
                await self.write(blocks, end - start)
            return

        def admit(txn: Txn) -> None:
            replaced = self._tree.find(txn, self._path)
            freed = replaced.size - replaced.holes if replaced and replaced.nlink == 1 else 0
            fs.quota.admit_within(txn, txn.get, end - start - freed, 0)
            self._admit_in_directory(txn, end - start)

        await self._check_quota(admit)
        await self.join(source.fs, [SourceRange(source.info.key, source.attr, start, end)])

    async def join(self, source: FileSystem, ranges: Sequence[SourceRange]) -> None:
        """Take the content from ranges of files by reference, regardless of the quota."""
        self._size = sum(each.end - each.start for each in ranges)
        if self._size:
            await self._create_file()
            await share(source, ranges, self._fs, self._ino)

    def _admit_in_directory(self, txn: Txn, size: int) -> None:
        """Refuse content early that `publish` would refuse because of a directory's quota."""
        if self._fs.quota.by_directory:
            parent = self._tree.check_writable(txn, self._path, ALWAYS)
            replaced = self._tree.find(txn, self._path)
            freed = replaced.size - replaced.holes if replaced and replaced.nlink == 1 else 0
            self._fs.quota.admit_in(txn, parent, size, int(replaced is None), (freed, 0))

    async def _check_quota(self, admit: Callable[[Txn], None]) -> None:
        await self._fs.files.orphans.retry_on_quota(partial(self._fs.session.read, admit))

    async def _create_file(self) -> int:
        if self._path.is_dir:
            raise S3Error(
                "InvalidArgument",
                f"The key {shown(self._path.key)} ends in a slash, so it names a directory and"
                " cannot have content. Remove the slash.",
            )
        tree = self._tree
        fs = self._fs
        check = partial(tree.check_writable, path=self._path, condition=self._condition)
        while True:
            try:  # refuse a hopeless write before its body arrives, but not because of an old view
                parent = await fs.session.read(check)
            except S3Error:
                parent = await tree.read(check)
            try:
                with answer_within(fs.session.deadline + UNDO_TIMEOUT, "the bucket"):
                    attr, self._handle = await fs.create_unnamed(
                        parent, 0o666, tree.owner, umask=tree.umask
                    )
            except FsError as e:
                parent_was_deleted = e.errno == errno.ENOENT and parent != ROOT_INO
                if not parent_was_deleted:
                    raise
            else:
                self._ino = attr.ino
                return self._handle

    async def publish(
        self,
        record: ObjectRecord,
        first: Callable[[Txn], object] = lambda _: None,
        permissions: FilePermissions | None = None,
        *,
        is_part: bool = False,
    ) -> ObjectInfo:
        """Make the content visible and durable. An empty ETag is replaced by an opaque one.

        `first` runs at the start of the transaction, and may raise `S3Error`. `permissions` are
        those of a private original. A part gets them exactly, and a new object without the readers
        that an upload would lack. A replaced file keeps its own, unless every user may read it.
        """
        tree = self._tree
        path = self._path

        def op(txn: Txn, is_open: IsOpen) -> ObjectInfo:
            first(txn)
            tree.check_writable(txn, path, self._condition)
            if path.is_dir:
                ino = tree.make_directories(txn, path.names)
            else:
                replaced = tree.find(txn, path)
                before = get_permissions(txn, replaced.ino) if replaced else None
                windows_acl = get_windows_acl(txn, replaced.ino) if replaced else None
                parent = tree.vacate(txn, path, is_open)
                ino = self._link(txn, parent)
                keep_windows_acl(self._fs.namespace, txn, ino, windows_acl, tree.now())
                if kept := permissions if is_part else self._kept(txn, parent, before, permissions):
                    change_permissions(self._fs.namespace, txn, ino, kept, tree.now())
            return tree.set_record(txn, path.key, get_attr(txn, ino), record)

        if self._condition.if_match is not None:
            await tree.refresh()  # an ETag depends on times, which never conflict
        return (await tree.change(op, self._handle))._replace(checksums=record.checksums)

    def _kept(
        self,
        txn: Txn,
        parent: int,
        replaced: FilePermissions | None,
        original: FilePermissions | None,
    ) -> FilePermissions | None:
        """Return the permissions of an object, or None if it has those of a new upload."""
        if replaced:
            upload = self._tree.upload_permissions(txn, parent)
            return replacing(replaced, original or upload, [upload])
        return original and like_original(original, self._tree.upload_permissions(txn, parent))

    def _link(self, txn: Txn, parent: int) -> int:
        fs = self._fs
        name = self._path.names[-1]
        now = self._tree.now()
        if self._handle is None:
            ino = self._tree.create(txn, parent, name, REG, 0o666)
            if self._inline:
                if fs.quota.limited:
                    fs.quota.admit_within(txn, txn.get, self._size, 0)
                    fs.quota.admit_in(txn, parent, self._size, 0)
                content = [extents.inline(0, self._inline)]
                fs.files.contents.write(txn, ino, get_inode(txn, ino), content, now, scan=True)
            return ino
        if fs.namespace.link(txn, self._ino, parent, name, now, unnamed=True).size != self._size:
            raise FsError("a part of the upload was lost with the session: try again", errno.EIO)
        set_attr(txn, self._ino, now, mtime=now)
        return self._ino

    async def close(self) -> None:
        """Delete the content unless it was published."""
        if self._handle is not None:
            await release(self._fs, self._handle)


async def replace_record(
    tree: ObjectTree,
    path: KeyPath,
    version: tuple[int, ...],
    record: ObjectRecord,
    condition: Condition,
    first: Callable[[Txn], object] = lambda _: None,
) -> ObjectInfo | None:
    """Change only the record of a file. Returns None unless the key has this `version_of`.

    See `ObjectDraft.publish` for `first`.
    """

    def op(txn: Txn, _is_open: IsOpen) -> ObjectInfo | None:
        attr = tree.find(txn, path)
        if attr is None or records.version_of(attr) != version:
            return None
        condition.check(path.key, tree.info(txn, path.key, attr))
        first(txn)
        return tree.set_record(txn, path.key, attr, record)

    await tree.refresh()  # a version depends on times, which never conflict
    info = await tree.change(op)
    return info and info._replace(checksums=record.checksums)


@contextlib.asynccontextmanager
async def open_draft(
    tree: ObjectTree, path: KeyPath, condition: Condition = ALWAYS
) -> AsyncIterator[ObjectDraft]:
    """Provide a draft that replaces the object at `path` if the block publishes it."""
    draft = ObjectDraft(tree, path, condition)
    try:
        yield draft
    finally:
        await draft.close()
