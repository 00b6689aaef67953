"""Objects in the directory tree: transactions, and the pure operations that run in them.

A directory is the object `name/` if it was put under that key or is empty.

A directory is *implicit* if a gateway created it as the parent of a key, it was not put as an
object, and it still has the owner, mode and ACLs in its attribute `user.dfs.s3.parent`.

- Deleting an object removes the implicit parent directories that become empty.
- Any other directory stays until a client deletes its own key while it is empty.
- A directory stays even then if the next key would not recreate it as it is, with its quota,
  permissions and attributes. It is only *hidden*, as is a former implicit directory that loses its
  last key. It and the directories above it are then listed only while they contain a key.

A *record* is the extended attribute with an object's ETag and headers (see `records`). A *checked
path* has passed `check_writable`. A *cookie* is a name's position in its directory, which is
derived from the name's hash.
"""

import stat
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.lookups import read_current
from dfs.client.posix import acl, listing
from dfs.client.posix.attributes import Attr, get_attr, get_inode, list_xattrs
from dfs.client.posix.namespace import Caller
from dfs.client.posix.object_marks import OBJECT_XATTR
from dfs.client.posix.permission_rule import Inheritance, created
from dfs.client.posix.permissions import FilePermissions, get_default_acl, get_permissions
from dfs.errors import DfsError
from dfs.s3.deadline import answer_within, current_client
from dfs.s3.errors import S3Error
from dfs.s3.store import records
from dfs.s3.store.keys import KeyPath, shown
from dfs.s3.store.objects import ALWAYS, Condition, ObjectInfo
from dfs.s3.store.records import ObjectRecord
from dfs.volume import items
from dfs.volume.directory_quotas import decode_quotas
from dfs.volume.items import DIR, REG
from dfs.volume.view import Txn

IsOpen = Callable[[int], bool]  # see `Namespace.unlink`

MAX_HIDDEN = 4096  # directories that a listing searches for a key below one prefix
ENTRY_PAGE = 16  # entries that this search reads together
UMASK = 0o077  # Objects are private, as their ACL says. A directory's default ACL replaces it.
# The name prefixes of the extended attributes that a gateway can set.
GATEWAY_XATTRS = OBJECT_XATTR, acl.ACCESS, acl.DEFAULT


class _Refusal(DfsError):
    """Wraps an `S3Error`, because the leader validates the reads only behind a `DfsError`."""

    def __init__(self, error: S3Error) -> None:
        super().__init__(error.message)
        self.error = error


class _ClientInDoubt(Exception):
    """Ends a transaction whose client may have left."""


class ObjectTree:
    """The directory tree of a volume, addressed by `KeyPath`. It follows no symbolic links."""

    def __init__(self, fs: FileSystem, owner: Caller, umask: int = UMASK) -> None:
        self.fs = fs
        self.owner = owner
        self.umask = umask
        self.default_permissions = FilePermissions(*owner, 0o666 & ~umask, None)  # of new files
        self.now = fs.session.cluster.clock.time_ns
        self._namespace = fs.namespace

    async def refresh(self) -> None:
        """Wait until reads see every change completed before the call."""
        with answer_within(self.fs.session.deadline, "the bucket"):
            await self.fs.session.refresh()

    async def read[T](self, op: Callable[[Txn], T]) -> T:
        """Run a read-only operation that sees every change completed before the call."""
        await self.refresh()
        return await self.fs.session.read(op)

    async def look_up[T](self, op: Callable[[Txn], T]) -> T:
        """Like `read`, but wait only for the mounts that have leases on what `op` reads."""
        with answer_within(self.fs.session.deadline, "the bucket"):
            return await read_current(self.fs.session, op)

    async def change[T](self, op: Callable[[Txn, IsOpen], T], unnamed: int | None = None) -> T:
        """Like `commit`, but only while the client of the current request waits.

        The check is a part of each attempt. The client may leave after it, and write the key
        through another gateway. This transaction then conflicts, and its next attempt fails.
        """
        client = current_client.get()
        if client is None:
            return await self.commit(op, unnamed)

        def while_waiting(txn: Txn, is_open: IsOpen) -> T:
            if not client.is_waiting():
                raise _ClientInDoubt
            return op(txn, is_open)

        while True:
            try:
                return await self.commit(while_waiting, unnamed)
            except _ClientInDoubt:
                await client.require_waiting()

    async def commit[T](self, op: Callable[[Txn, IsOpen], T], unnamed: int | None = None) -> T:
        """Commit an operation that may raise `S3Error`; see `FileSystem.publish`."""

        def wrapped(txn: Txn, is_open: IsOpen) -> T:
            try:
                return op(txn, is_open)
            except S3Error as e:
                raise _Refusal(e) from e

        try:
            return await self.fs.publish(wrapped, unnamed)
        except _Refusal as e:
            raise e.error from None

    # ------------------------------------------------------------------ lookups

    def directories(self, txn: Txn, names: Sequence[bytes]) -> list[int]:
        """Return the inodes of the root and of the leading names that are directories."""
        found = [ROOT_INO]
        for name in names:
            entry = self._namespace.find(txn, found[-1], name)
            if entry is None:
                break
            _, ino, kind = entry
            if kind != DIR:
                break
            found.append(ino)
        return found

    def find(self, txn: Txn, path: KeyPath) -> Attr | None:
        """Return the file or directory at a path."""
        parents = self.directories(txn, path.names[:-1])
        if len(parents) < len(path.names):
            return None
        return self.child(txn, parents[-1], path.names[-1], is_dir=path.is_dir)

    def child(self, txn: Txn, parent: int, name: bytes, *, is_dir: bool = False) -> Attr | None:
        """Return a directory's entry if it has the wanted type."""
        entry = self._namespace.find(txn, parent, name)
        if entry is None:
            return None
        _, ino, kind = entry
        if kind != (DIR if is_dir else REG):
            return None
        return get_attr(txn, ino)

    def info(self, txn: Txn, key: bytes, attr: Attr | None) -> ObjectInfo | None:
        """Describe an inode. A directory is an object only if it was put as one or is empty."""
        if attr is None:
            return None
        if attr.is_file:  # a write in place need not conflict with a read of the inode
            txn.reads(items.group(attr.ino, items.EXTENT))
        elif not records.has_record(txn, attr.ino) and (
            _has_entries(txn, attr.ino) or records.is_deleted_key(txn, attr.ino)
        ):
            return None
        return records.describe(txn, key, attr)

    def may_have_keys(self, txn: Txn, top: int) -> bool:
        """Return False if a directory is hidden, and contains nothing but hidden directories."""
        if not _is_hidden(txn, top):
            return True
        hidden = [top]
        for ino in hidden:
            for _, _, child, kind in _entries(txn, ino):
                if kind != DIR or not _is_hidden(txn, child) or len(hidden) == MAX_HIDDEN:
                    return True
                hidden.append(child)
        return False

    def upload_permissions(self, txn: Txn, parent: int) -> FilePermissions:
        """Return the permissions that a new upload gets in a directory."""
        return created(0o666, self.owner, self.umask, _inheritance(txn, parent))

    def is_at(self, source: FileSystem, source_key: bytes, key: bytes) -> bool:
        """Whether a key of any bucket is this key of this bucket."""
        return source_key == key and source.session.volume == self.fs.session.volume

    def check_writable(self, txn: Txn, path: KeyPath, condition: Condition) -> int:
        """Return the deepest existing directory of a path. Raises if no object may be put there."""
        if condition != ALWAYS:
            condition.check(path.key, self.info(txn, path.key, self.find(txn, path)))
        found = self.directories(txn, path.names if path.is_dir else path.names[:-1])
        deepest = found[-1]
        depth = len(found)  # of the name below `deepest`, because `found` begins with the root
        if depth > len(path.names):  # The path is an existing directory.
            return deepest
        entry = self._namespace.find(txn, deepest, path.names[depth - 1])
        if entry is None:
            return deepest
        _, _, kind = entry
        replaces_file = depth == len(path.names) and not path.is_dir and kind == REG
        if replaces_file:
            return deepest
        obstacle = {DIR: "directory", REG: "file"}.get(kind, "link or special file")
        raise S3Error(
            "KeyConflict",
            f"The key {shown(path.key)} cannot be stored, because"
            f" {shown(b'/'.join(path.names[:depth]))} is a {obstacle}. Remove it or choose"
            " another key.",
        )

    # ------------------------------------------------------------------ changes

    def create(
        self, txn: Txn, parent: int, name: bytes, kind: int, mode: int, owner: Caller | None = None
    ) -> int:
        """Create an empty file or directory, and return its inode. `owner` replaces the tree's."""
        ino = self.fs.session.mint_ino()
        self._namespace.create(
            txn, parent, name, kind, mode, ino, owner or self.owner, self.now(), umask=self.umask
        )
        return ino

    def make_directories(
        self, txn: Txn, names: Sequence[bytes], mode: int = 0o777, owner: Caller | None = None
    ) -> int:
        """Create the missing directories of a checked path, and return the last one."""
        found = self.directories(txn, names)
        for name in names[len(found) - 1 :]:
            found.append(self.create(txn, found[-1], name, DIR, mode, owner))
            records.mark_parent(txn, found[-1], self.now())
        return found[-1]

    def set_record(self, txn: Txn, key: bytes, attr: Attr, record: ObjectRecord) -> ObjectInfo:
        """Store the record of an object. An empty ETag is replaced by an opaque one."""
        if not self.fs.stores_inline:
            # Digests would let the servers of an encrypted volume confirm a guess of the content.
            record = record._replace(etag="", checksums={})
        record = record._replace(etag=record.etag or records.opaque_etag(attr))
        write = partial(records.write_object, txn, attr, record, self.now())
        self._namespace.change_xattrs(txn, attr.ino, records.OBJECT_XATTRS, write)
        return records.describe(txn, key, attr)

    def vacate(self, txn: Txn, path: KeyPath, is_open: IsOpen) -> int:
        """Create the parents of a checked path and remove its file. Returns the parent."""
        parent = self.make_directories(txn, path.names[:-1])
        if self._namespace.find(txn, parent, path.names[-1]) is not None:
            self._namespace.unlink(txn, parent, path.names[-1], self.now(), is_open)
        return parent

    def delete(self, txn: Txn, path: KeyPath, condition: Condition, is_open: IsOpen) -> None:
        """Remove an object, and the directories that existed only for it."""
        attr = self.find(txn, path)
        if attr is None:
            return
        if condition != ALWAYS and (current := self.info(txn, path.key, attr)):
            condition.check(path.key, current)
        names = path.names
        now = self.now()
        directories = self.directories(txn, names)
        if not path.is_dir:
            self._namespace.unlink(txn, directories[-1], names[-1], now, is_open)
        elif records.has_record(txn, attr.ino):
            txn.delete(items.xattr_key(attr.ino, OBJECT_XATTR))
        cookie = self._namespace.cookie(names[-1])
        for depth in range(len(directories) - 1, 0, -1):  # from the deepest directory upwards
            ino = directories[depth]
            parent = directories[depth - 1]
            if _has_entries(txn, ino, cookie):
                break
            is_the_object = depth == len(names)
            if not is_the_object and not records.is_parent(txn, ino):
                break
            may_go = is_the_object or records.is_as_created(txn, ino)
            if not (may_go and self._can_be_recreated(txn, parent, ino)):
                self._hide(txn, directories[1 : depth + 1], now)
                break
            self._namespace.rmdir(txn, parent, names[depth - 1], now)

    def _hide(self, txn: Txn, directories: Sequence[int], now: int) -> None:
        for ino in directories:
            if not records.is_deleted_key(txn, ino):
                hide = partial(records.mark_deleted_key, txn, ino, now)
                self._namespace.change_xattrs(txn, ino, [records.PARENT_XATTR], hide)

    def _can_be_recreated(self, txn: Txn, parent: int, ino: int) -> bool:
        """Whether a directory has no permissions or quota that the next key would not give it.

        The mode 0755 of a plain mkdir is no user's choice, so a private directory may follow it.
        """
        if ino in decode_quotas(txn.get(items.DIRECTORY_QUOTAS_KEY)):
            return False
        if any(not name.startswith(GATEWAY_XATTRS) for name in list_xattrs(txn, ino)):
            return False
        if records.is_as_created(txn, ino):
            return True
        passed_on = _inheritance(txn, parent)
        special_bits = 0 if passed_on.group is None else stat.S_ISGID
        umasks = self.umask, self.umask & 0o022
        return (
            get_permissions(txn, ino) in (created(0o777, self.owner, u, passed_on) for u in umasks)
            and get_default_acl(txn, ino) == passed_on.default_acl
            and get_inode(txn, ino).mode & ~0o777 == special_bits
        )


def _inheritance(txn: Txn, directory: int) -> Inheritance:
    inode = get_inode(txn, directory)
    return Inheritance.of(inode.mode, inode.gid, get_default_acl(txn, directory))


def _is_hidden(txn: Txn, ino: int) -> bool:
    return records.is_deleted_key(txn, ino) and not records.has_record(txn, ino)


def _entries(txn: Txn, ino: int) -> Iterator[listing.Name]:
    cookie = 0
    while page := [*listing.names(txn, ino, cookie, ENTRY_PAGE, ())]:
        yield from page
        _, cookie, _, _ = page[-1]
        if len(page) < ENTRY_PAGE:
            return


def _has_entries(txn: Txn, ino: int, cookie: int = 0) -> bool:
    """Whether a directory has entries.

    A scan would conflict with every change of the directory. One entry is proof enough, so the
    transaction depends only on the next one after `cookie`.
    """
    group = items.group(ino, items.ENTRY)
    middle = items.entry_key(ino, cookie)
    for start, end in (middle, items.group_end(group)), (group, middle):
        for key, _ in txn.view.scan(start, end, 1):  # The view does not record a read.
            if txn.get(key) is not None:  # The transaction itself may have removed the entry.
                return True
    return bool(txn.scan(group, limit=1))
