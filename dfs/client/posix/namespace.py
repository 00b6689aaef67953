"""The POSIX operations on directories, as pure functions on a transaction.

An operation reads through the transaction and buffers its effects there, or raises `FsError`. It
may run several times and uses neither the network nor the clock. Its read set decides which
concurrent operations conflict with it:

- A creation reads the directory's INODE, so it conflicts with the directory's removal. It reads
  only the bucket of its name, so it does not conflict with other names.
- A directory's times, size and link count change by LAST and ADD effects, which never conflict.
- A file's link count is SET, so that exactly one of two unlinks removes the last name.
- rmdir reads all entries of the directory. Moving a directory reads the INODEs of all its new
  ancestors, so that two renames cannot create a loop.

A directory's `size` is its number of entries, and its link count is 2 plus its subdirectories.
`Inode.parent` is the directory of the inode's primary name. Further names are BACKLINK items.
"""

import errno
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.client.posix import acl
from dfs.client.posix.attributes import (
    FLAG_XATTRS,
    S_ISGID,
    Attr,
    Misled,
    fs_error,
    get_attr,
    get_inode,
    patch_inode,
)
from dfs.client.posix.held_bytes import attributes_of, extra_of, held_by, home_of
from dfs.client.posix.limits import VolumeLimits
from dfs.errors import FsError
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.held import attribute_bytes, data_bytes, extra_bytes
from dfs.volume.items import CHR, DIR, LNK, REG, EntryRecord, Inode
from dfs.volume.view import Txn

RENAME_NOREPLACE, RENAME_EXCHANGE, RENAME_WHITEOUT = 1, 2, 4
MAX_LINKS = 65000
MAX_DEPTH = 50_000  # of a rename's target; a commit cannot list more ancestors as reads
COOKIES = 4096  # names whose hashes are remembered
_SLASH = ord("/")  # `in` finds a number in bytes several times faster than a substring
_NAME: Final = 0  # the position in an `EntryRecord`


class Caller(NamedTuple):
    """The user and group that own the inodes that an operation creates."""

    uid: int = 0
    gid: int = 0


class Namespace:
    """The directory operations of one volume.

    `salt` keys the hashes of names, and `bits` is their width; tests use few bits to force
    collisions. Without `quota` there is no limit. Without `sets_mtime`, directories keep their
    mtime when their entries change.
    """

    def __init__(
        self,
        salt: bytes,
        *,
        bits: int = items.HASH_BITS,
        quota: VolumeLimits | None = None,
        sets_mtime: bool = True,
    ) -> None:
        self._sets_mtime = sets_mtime
        self.salt = salt
        self.bits = bits
        self.quota = quota or VolumeLimits({})
        self._cookies: dict[bytes, int] = {}  # of recently used names
        # Gets the bytes of data that an attempt of an operation overwrites or removes.
        self.discarded: Callable[[int], None] = lambda _size: None

    # ------------------------------------------------------------------ lookups

    def cookie(self, name: bytes) -> int:
        """Return a name's position in its directory. It is cached, since requests repeat names."""
        cookies = self._cookies
        cookie = cookies.get(name)
        if cookie is None:
            if len(cookies) >= COOKIES:
                cookies.clear()
            cookie = cookies[name] = items.name_hash(self.salt, name, self.bits)
        return cookie

    def find(self, txn: Txn, parent: int, name: bytes) -> EntryRecord | None:
        """Return the entry of a name, without reading the directory's inode."""
        value = txn.get(items.entry_key(parent, self.cookie(name)))
        return None if value is None else _find_in_bucket(items.decode_entries(value), name)

    def _bucket(self, txn: Txn, parent: int, name: bytes) -> tuple[bytes, tuple[EntryRecord, ...]]:
        """(key, entries) of the bucket that a name belongs to."""
        key = items.entry_key(parent, self.cookie(name))
        value = txn.get(key)
        return key, items.decode_entries(value) if value is not None else ()

    def lookup(self, txn: Txn, parent: int, name: bytes) -> Attr | None:
        """Return the attributes of a name, or None. Raises ENOENT or ENOTDIR for the directory."""
        if name in (b".", b".."):
            inode = self.directory(txn, parent)
            if name == b"." or parent == ROOT_INO:
                return Attr(parent, inode)
            return get_attr(txn, inode.parent)
        check_name(name)
        record = self.find(txn, parent, name)
        if record is None:
            self._require_directory(txn, parent)
            return None
        _, ino, _ = record
        return get_attr(txn, ino)

    def directory(self, txn: Txn, ino: int) -> Inode:
        """The inode of a directory; raises ENOENT when it was removed, ENOTDIR."""
        return Inode(*self._require_directory(txn, ino)[1:])

    def _require_directory(self, txn: Txn, ino: int) -> tuple[int, ...]:
        """Like `directory`, but return only the `items.inode_fields`."""
        value = txn.get(items.inode_key(ino))
        if value is None:
            raise fs_error(errno.ENOENT, f"directory {ino:x}")
        fields = items.inode_fields(value)
        if fields[items.F_KIND] != DIR:
            raise fs_error(errno.ENOTDIR)
        return fields

    def _existing(
        self, txn: Txn, parent: int, name: bytes
    ) -> tuple[bytes, tuple[EntryRecord, ...], EntryRecord]:
        """Return (bucket key, bucket, entry) of a name. Raises ENOENT."""
        key, bucket = self._bucket(txn, parent, name)
        record = _find_in_bucket(bucket, name)
        if record is None:
            raise fs_error(errno.ENOENT, repr(name))
        return key, bucket, record

    # ------------------------------------------------------------------ creating

    def create(
        self,
        txn: Txn,
        parent: int,
        name: bytes,
        kind: int,
        mode: int,
        ino: int,
        caller: Caller,
        now: int,
        *,
        rdev: int = 0,
        target: bytes = b"",
        umask: int = 0,
        transient: bool = False,
    ) -> Attr:
        """Create an inode of any kind under a new name. Raises EEXIST.

        `umask` is removed from `mode` unless the directory has a default ACL. The transaction
        removes a `transient` name again, so it needs no room in the quotas of directories.
        """
        check_name(name)
        directory = self._require_directory(txn, parent)
        key, bucket = self._bucket(txn, parent, name)
        if _find_in_bucket(bucket, name) is not None or name in (b".", b".."):
            raise fs_error(errno.EEXIST, repr(name))
        if kind == LNK:
            if not target:
                raise fs_error(errno.ENOENT, "target of a symbolic link")
            if len(target) > items.MAX_TARGET:
                raise fs_error(errno.ENAMETOOLONG, "target of a symbolic link")
            txn.put(items.symlink_key(ino), items.encode_symlink(target))
        self.charge(txn, 0, 1, directory=0 if transient else parent)
        if transient and self.quota.by_directory:
            self.quota.count_in(txn, parent, 0, 1)
        gid = caller.gid
        if directory[items.F_MODE] & S_ISGID:
            gid = directory[items.F_GID]
            if kind == DIR:
                mode |= S_ISGID
        flags = 0
        if directory[items.F_FLAGS] & FLAG_XATTRS and kind != LNK:
            mode, flags = inherit_access_list(txn, parent, ino, kind, mode, umask)
            if flags and self.quota.limited:
                self.charge(txn, 0, 0, held=extra_of(txn, ino, 0), directory=parent)
        elif kind != LNK:
            mode &= ~umask
        nlink = 2 if kind == DIR else 1
        inode = Inode(
            kind, mode & 0o7777, caller.uid, gid, rdev, len(target), nlink,
            now, now, now, now, parent, flags,
        )  # fmt: skip
        txn.put(items.inode_key(ino), inode.encode())
        txn.put(key, items.encode_entries((*bucket, (name, ino, kind))))
        self._touch_directory(txn, parent, now, entries=1, subdirectories=int(kind == DIR))
        return Attr(ino, inode)

    def adopt(
        self,
        txn: Txn,
        parent: int,
        name: bytes,
        ino: int,
        inode: Inode,
        now: int,
        *,
        admitted: bool = False,
    ) -> None:
        """Insert a ready-made inode under its first name, inheriting nothing. Raises EEXIST.

        A directory must be empty. `admitted`: the caller has checked the quota.
        """
        check_name(name)
        self._require_directory(txn, parent)
        key, bucket = self._bucket(txn, parent, name)
        if _find_in_bucket(bucket, name) is not None or name in (b".", b".."):
            raise fs_error(errno.EEXIST, repr(name))
        size = _bytes_of(inode)
        held = data_bytes(inode)
        self.charge(txn, size, 1, held=held, admitted=admitted, directory=parent)
        inode.parent = parent
        inode.ctime = now
        txn.put(items.inode_key(ino), inode.encode())
        txn.put(key, items.encode_entries((*bucket, (name, ino, inode.kind))))
        self._touch_directory(txn, parent, now, entries=1, subdirectories=int(inode.kind == DIR))

    def create_unnamed(
        self, txn: Txn, parent: int, mode: int, ino: int, caller: Caller, now: int, umask: int
    ) -> Attr:
        """Create a file that is an orphan from the start, and inherits from `parent`."""
        name = b".unnamed-%x" % ino  # never visible: the same transaction removes it
        self.create(txn, parent, name, REG, mode, ino, caller, now, umask=umask, transient=True)
        self.unlink(txn, parent, name, now, lambda _: True)
        return Attr(ino, get_inode(txn, ino))

    def link(
        self, txn: Txn, ino: int, parent: int, name: bytes, now: int, *, unnamed: bool = False
    ) -> Attr:
        """Add a name to a file. Raises EEXIST, EMLINK, or EPERM for a directory.

        An orphan can get a name only with `unnamed`, which means that it has never had one.
        """
        check_name(name)
        self._require_directory(txn, parent)
        if self.find(txn, parent, name) is not None or name in (b".", b".."):
            raise fs_error(errno.EEXIST, repr(name))
        inode = get_inode(txn, ino)
        if inode.kind == DIR:
            raise fs_error(errno.EPERM, "hard link to a directory")
        if inode.nlink == 0:
            if not unnamed or txn.get(items.orphan_key(ino)) is None:
                raise fs_error(errno.ENOENT, "the file was unlinked")
            if self.quota.by_directory:  # An orphan counts in no directory.
                held = held_by(txn, ino, inode)
                self.quota.admit_in(txn, parent, held, 1)
                self.quota.count_in(txn, parent, held, 1)
            txn.delete(items.orphan_key(ino))
            inode.nlink = 1
            inode.ctime = now
            changes = (items.F_NLINK, fx.SET, 1), (items.F_PARENT, fx.SET, parent)
            patch_inode(txn, ino, *changes, (items.F_CTIME, fx.LAST, now))
            self._add_entry(txn, parent, (name, ino, inode.kind))
            self._touch_directory(txn, parent, now, entries=1)
            return Attr(ino, inode)
        if inode.nlink >= MAX_LINKS:
            raise fs_error(errno.EMLINK)
        if self.quota.by_directory:
            self.quota.require_same_quotas(txn, inode.parent, parent)
        inode.nlink += 1
        inode.ctime = now
        patch_inode(txn, ino, (items.F_NLINK, fx.SET, inode.nlink), (items.F_CTIME, fx.LAST, now))
        self._add_entry(txn, parent, (name, ino, inode.kind))
        self._add_backlink(txn, ino, parent, name)
        self._touch_directory(txn, parent, now, entries=1)
        return Attr(ino, inode)

    # ------------------------------------------------------------------ removing

    def unlink(
        self, txn: Txn, parent: int, name: bytes, now: int, is_open: Callable[[int], bool]
    ) -> Attr:
        """Remove the name of a non-directory, and return the attributes that it had before.

        Removing the last name deletes the inode. A regular file with `is_open(ino)` becomes an
        orphan.
        """
        check_name(name)
        self._require_directory(txn, parent)
        key, bucket, record = self._existing(txn, parent, name)
        _, ino, kind = record
        if kind == DIR:
            raise fs_error(errno.EISDIR, repr(name))
        _remove_from_bucket(txn, key, bucket, record)
        self._touch_directory(txn, parent, now, entries=-1)
        return Attr(ino, self._drop_name(txn, parent, record, now, is_open))

    def rmdir(self, txn: Txn, parent: int, name: bytes, now: int) -> Attr:
        """Remove an empty directory and return its attributes. Raises ENOTEMPTY or ENOTDIR."""
        if name == b".":
            raise fs_error(errno.EINVAL, "rmdir of .")
        if name == b"..":
            raise fs_error(errno.ENOTEMPTY, "rmdir of ..")
        check_name(name)
        self._require_directory(txn, parent)
        key, bucket, record = self._existing(txn, parent, name)
        _, ino, kind = record
        if kind != DIR:
            raise fs_error(errno.ENOTDIR, repr(name))
        self._require_empty(txn, record)
        _remove_from_bucket(txn, key, bucket, record)
        inode = get_inode(txn, ino)
        self._remove_inode(txn, ino, inode)
        self._touch_directory(txn, parent, now, entries=-1, subdirectories=-1)
        return Attr(ino, inode)

    def purge(self, txn: Txn, ino: int) -> bool:
        """Delete an orphan. Returns False if the inode is not one."""
        if txn.get(items.orphan_key(ino)) is None:
            return False
        txn.delete(items.orphan_key(ino))
        value = txn.get(items.inode_key(ino))
        if value is not None:
            inode = Inode.decode(value)
            if inode.nlink == 0:
                self._remove_inode(txn, ino, inode)
        return True

    # ------------------------------------------------------------------ renaming

    def rename(
        self,
        txn: Txn,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        now: int,
        is_open: Callable[[int], bool],
        flags: int = 0,
        known: tuple[int, int] = (0, 0),
    ) -> tuple[int, int]:
        """rename(2), renameat2(2); `known` as in `FileSystem.rename`.

        Returns (inode moved, inode replaced or exchanged or 0).
        """
        both_flags = RENAME_NOREPLACE | RENAME_EXCHANGE
        if flags & ~both_flags or flags == both_flags:
            raise fs_error(errno.EINVAL, "flags of rename")
        if {name, new_name} & {b".", b".."}:
            raise fs_error(errno.EBUSY)
        check_name(name)
        check_name(new_name)
        self._require_directory(txn, parent)
        if new_parent != parent:
            self._require_directory(txn, new_parent)
        key, bucket, source = self._existing(txn, parent, name)
        new_key, new_bucket = self._bucket(txn, new_parent, new_name)
        victim = _find_in_bucket(new_bucket, new_name)  # the entry that has the new name now
        if victim is not None and flags & RENAME_NOREPLACE:
            raise fs_error(errno.EEXIST, repr(new_name))
        if victim is None and flags & RENAME_EXCHANGE:
            raise fs_error(errno.ENOENT, repr(new_name))
        exchange = bool(flags & RENAME_EXCHANGE)
        _, source_ino, source_kind = source
        source_is_dir = source_kind == DIR
        victim_ino = 0
        victim_is_dir = False
        if victim is not None:
            _, victim_ino, victim_kind = victim
            victim_is_dir = victim_kind == DIR
        known_source, known_victim = known
        source_differs = known_source not in (0, source_ino)
        victim_differs = exchange and known_victim not in (0, victim_ino)
        if source_differs or victim_differs:
            raise Misled(f"{name!r} or {new_name!r} was renamed", errno.ESTALE)
        if new_parent != parent:  # a rename within a directory cannot create a loop
            if source_is_dir and source_ino in self._ancestors(txn, new_parent):
                raise fs_error(errno.EINVAL, "a directory cannot move into itself")
            if victim_is_dir and victim_ino in self._ancestors(txn, parent):
                raise fs_error(errno.EINVAL if exchange else errno.ENOTEMPTY, repr(new_name))
        if victim is not None and victim_ino == source_ino:
            return source_ino, 0  # two names of one file: POSIX says do nothing
        if self.quota.by_directory and new_parent != parent:
            # This comes last, because callers respond to EXDEV by copying and deleting.
            self.quota.require_same_quotas(txn, parent, new_parent)
        if victim is None and key != new_key:
            _remove_from_bucket(txn, key, bucket, source)
            renamed = (new_name, source_ino, source_kind)
            txn.put(new_key, items.encode_entries((*new_bucket, renamed)))
            self._update_moved_inode(txn, source, parent, new_parent, new_name, now)
        else:  # the steps change the buckets, so each reads them again
            if victim is not None and not exchange:
                self._replace(txn, source, new_parent, victim, now, is_open)
            self._remove_entry(txn, parent, source)
            if exchange and victim is not None:
                self._remove_entry(txn, new_parent, victim)
                self._move(txn, victim, new_parent, parent, name, now)
            self._move(txn, source, parent, new_parent, new_name, now)
        gone = victim is not None and not exchange
        if new_parent == parent:
            self._touch_directory(
                txn, parent, now, entries=-int(gone), subdirectories=-int(gone and victim_is_dir)
            )
        else:
            # The number of subdirectories that `new_parent` gains.
            shift = int(source_is_dir) - int(victim_is_dir)
            self._touch_directory(
                txn,
                parent,
                now,
                entries=0 if exchange else -1,
                subdirectories=-shift if exchange else -int(source_is_dir),
            )
            self._touch_directory(
                txn, new_parent, now, entries=int(victim is None), subdirectories=shift
            )
        return source_ino, victim_ino

    def leave_whiteout(
        self, txn: Txn, parent: int, name: bytes, ino: int, caller: Caller, now: int
    ) -> None:
        """Put the device 0:0 under the old name of a rename, unless the rename did nothing."""
        if self.find(txn, parent, name) is None:
            self.create(txn, parent, name, CHR, 0, ino, caller, now)

    def _replace(
        self,
        txn: Txn,
        source: EntryRecord,
        parent: int,
        victim: EntryRecord,
        now: int,
        is_open: Callable[[int], bool],
    ) -> None:
        _, _, source_kind = source
        name, victim_ino, victim_kind = victim
        if source_kind == DIR and victim_kind != DIR:
            raise fs_error(errno.ENOTDIR, repr(name))
        if source_kind != DIR and victim_kind == DIR:
            raise fs_error(errno.EISDIR, repr(name))
        self._remove_entry(txn, parent, victim)
        if victim_kind == DIR:
            self._require_empty(txn, victim)
            self._remove_inode(txn, victim_ino, get_inode(txn, victim_ino))
        else:
            self._drop_name(txn, parent, victim, now, is_open)

    def _move(
        self, txn: Txn, record: EntryRecord, parent: int, new_parent: int, new_name: bytes, now: int
    ) -> None:
        """Add the new name of an entry whose old name was removed, and update its inode."""
        self._add_entry(txn, new_parent, (new_name, *record[1:]))
        self._update_moved_inode(txn, record, parent, new_parent, new_name, now)

    def _update_moved_inode(
        self, txn: Txn, record: EntryRecord, parent: int, new_parent: int, new_name: bytes, now: int
    ) -> None:
        """Update the ctime and the parent or backlink of an inode whose entry has moved."""
        name, ino, kind = record
        inode = get_inode(txn, ino)
        changes: list[fx.Change] = [(items.F_CTIME, fx.LAST, now)]
        if inode.nlink > 1 and kind != DIR and self._remove_backlink(txn, ino, parent, name):
            self._add_backlink(txn, ino, new_parent, new_name)
        elif inode.parent != new_parent:
            changes.append((items.F_PARENT, fx.SET, new_parent))
        patch_inode(txn, ino, *changes)

    def _ancestors(self, txn: Txn, ino: int) -> set[int]:
        found = {ino}
        while ino != ROOT_INO:
            value = txn.get_ancestor(items.inode_key(ino))
            if value is None:
                raise fs_error(errno.ENOENT, f"directory {ino:x}")
            ino = Inode.decode(value).parent
            if ino in found:
                raise fs_error(errno.ELOOP, f"directory {ino:x} is its own ancestor")
            found.add(ino)
            if len(found) > MAX_DEPTH:
                raise fs_error(errno.ELOOP, f"more than {MAX_DEPTH} nested directories")
        return found

    # ------------------------------------------------------------------ shared steps

    def change_xattrs(
        self, txn: Txn, ino: int, names: Sequence[bytes], change: Callable[[], None]
    ) -> None:
        """Run `change`, which sets or removes these attributes, and charge the difference."""
        keys = [items.xattr_key(ino, name) for name in names]
        if not self.quota.limited or max(map(len, keys)) > items.MAX_KEY:
            change()
            return
        before = attributes_of(txn, ino)
        others = before - sum(attribute_bytes(key, txn.get(key)) for key in keys)
        change()
        after = others + sum(attribute_bytes(key, txn.get(key)) for key in keys)
        growth = extra_bytes(0, after, 0) - extra_bytes(0, before, 0)
        self.charge(txn, 0, 0, held=growth, directory=home_of(ino, get_inode(txn, ino)))

    def charge(
        self,
        txn: Txn,
        size: int,
        inodes: int,
        *,
        held: int | None = None,
        admitted: bool = False,
        directory: int = 0,
    ) -> None:
        """Add to the volume's usage; raises EDQUOT over a quota, unless it was `admitted`.

        `size` is the change of the file's size, and `held` that of the bytes which it holds, if
        that differs. `directory` is as in `home_of`.
        """
        quota = self.quota
        held = size if held is None else held
        if quota.by_directory and directory and (held or inodes):
            if not admitted:
                quota.admit_in(txn, directory, held, inodes)
            quota.count_in(txn, directory, held, inodes)
        if quota.limited and not admitted and (size > 0 or held > 0 or inodes > 0):
            quota.admit_within(txn, txn.get, held, inodes)
        if quota.limited and (size or held):
            quota.count(txn, held, size)
        if held < 0 or inodes < 0:
            quota.freed()
            self.discarded(-min(0, held))
        changes: list[fx.Change] = []
        if size:
            changes.append((items.F_USAGE_BYTES, fx.ADD, size))
        if inodes:
            changes.append((items.F_USAGE_INODES, fx.ADD, inodes))
        if changes:
            txn.patch(items.USAGE_KEY, tuple(changes))

    def _touch_directory(
        self, txn: Txn, ino: int, now: int, *, entries: int = 0, subdirectories: int = 0
    ) -> None:
        changes: list[fx.Change] = [
            (items.F_MTIME, fx.LAST, now),
            (items.F_CTIME, fx.LAST, now),
        ]
        if not self._sets_mtime:
            del changes[0]
        if entries:
            changes.append((items.F_SIZE, fx.ADD, entries))
        if subdirectories:
            changes.append((items.F_NLINK, fx.ADD, subdirectories))
        txn.patch(items.inode_key(ino), changes)

    def _add_entry(self, txn: Txn, parent: int, record: EntryRecord) -> None:
        key, bucket = self._bucket(txn, parent, record[_NAME])
        txn.put(key, items.encode_entries((*bucket, record)))

    def _remove_entry(self, txn: Txn, parent: int, record: EntryRecord) -> None:
        key, bucket = self._bucket(txn, parent, record[_NAME])
        _remove_from_bucket(txn, key, bucket, record)

    def _require_empty(self, txn: Txn, record: EntryRecord) -> None:
        name, ino, _ = record
        if txn.scan(items.group(ino, items.ENTRY), limit=1):
            raise fs_error(errno.ENOTEMPTY, repr(name))

    def _drop_name(
        self, txn: Txn, parent: int, record: EntryRecord, now: int, is_open: Callable[[int], bool]
    ) -> Inode:
        """Update or delete a file's inode after the removal of a name; return the old inode."""
        name, ino, _ = record
        inode = get_inode(txn, ino)
        if inode.nlink <= 1:
            if inode.kind == REG and is_open(ino):
                patch_inode(txn, ino, (items.F_NLINK, fx.SET, 0), (items.F_CTIME, fx.LAST, now))
                txn.put(items.orphan_key(ino), items.ORPHAN_VALUE)
                if self.quota.by_directory:
                    self.quota.count_in(txn, inode.parent, -held_by(txn, ino, inode), -1)
            else:
                self._remove_inode(txn, ino, inode)
            return inode
        changes: list[fx.Change] = [
            (items.F_NLINK, fx.SET, inode.nlink - 1),
            (items.F_CTIME, fx.LAST, now),
        ]
        if not self._remove_backlink(txn, ino, parent, name):
            promoted = self._promote_backlink(txn, ino)
            changes.append((items.F_PARENT, fx.SET, promoted))
            if self.quota.by_directory:  # The link may be older than a quota between the names.
                held = held_by(txn, ino, inode)
                self.quota.count_in(txn, parent, -held, -1)
                self.quota.count_in(txn, promoted, held, 1)
        patch_inode(txn, ino, *changes)
        return inode

    def _remove_inode(self, txn: Txn, ino: int, inode: Inode) -> None:
        held = held_by(txn, ino, inode) if self.quota.limited else data_bytes(inode)
        txn.delete(items.inode_key(ino))
        if inode.kind == LNK:
            txn.delete(items.symlink_key(ino))
        groups = []
        if inode.kind == REG and inode.dataver:
            groups.append(items.EXTENT)
        if inode.flags & FLAG_XATTRS:
            groups.append(items.XATTR)
        for kind in groups:
            start = items.group(ino, kind)
            txn.delete_range(start, items.group_end(start))
        directory = inode.parent if inode.nlink else 0
        self.charge(txn, -_bytes_of(inode), -1, held=-held, directory=directory)

    def _add_backlink(self, txn: Txn, ino: int, parent: int, name: bytes) -> None:
        key = items.backlink_key(ino, parent, self.cookie(name))
        value = txn.get(key)
        names = items.decode_backlinks(value) if value is not None else ()
        txn.put(key, items.encode_backlinks((*names, name)))

    def _remove_backlink(self, txn: Txn, ino: int, parent: int, name: bytes) -> bool:
        """Remove the record of an additional name. Returns False if the name is the primary one."""
        key = items.backlink_key(ino, parent, self.cookie(name))
        value = txn.get(key)
        names = items.decode_backlinks(value) if value is not None else ()
        if name not in names:
            return False
        left = tuple(n for n in names if n != name)
        if left:
            txn.put(key, items.encode_backlinks(left))
        else:
            txn.delete(key)
        return True

    def _promote_backlink(self, txn: Txn, ino: int) -> int:
        """Make some additional name the primary one; returns its directory."""
        found = txn.scan(items.group(ino, items.BACKLINK), limit=1)
        if not found:
            raise FsError(f"inode {ino:x} has more links than names; run `dfs fsck`", errno.EIO)
        key, value = found[0]
        parent = items.suffix_u64(key)
        # The file moves below that directory, which leases on it must see as a change.
        patch_inode(txn, parent, (items.F_SIZE, fx.ADD, 0))
        self._remove_backlink(txn, ino, parent, items.decode_backlinks(value)[0])
        return parent


def _bytes_of(inode: Inode) -> int:
    return inode.size if inode.kind == REG else 0


def _find_in_bucket(bucket: tuple[EntryRecord, ...], name: bytes) -> EntryRecord | None:
    for record in bucket:
        if record[_NAME] == name:
            return record
    return None


def _remove_from_bucket(
    txn: Txn, key: bytes, bucket: tuple[EntryRecord, ...], record: EntryRecord
) -> None:
    if len(bucket) == 1:
        txn.delete(key)
    else:
        txn.put(key, items.encode_entries(tuple(r for r in bucket if r[_NAME] != record[_NAME])))


def inherit_access_list(
    txn: Txn, parent: int, ino: int, kind: int, mode: int, umask: int = 0
) -> tuple[int, int]:
    """Apply the directory's default ACL to a new inode, and return its (mode, flags)."""
    default = txn.get(items.xattr_key(parent, acl.DEFAULT))
    if default is None:
        return mode & ~umask, 0
    flags = 0
    entries = acl.apply_mode(acl.decode(items.decode_xattr(default)), mode, keep=True)
    if not acl.is_minimal(entries):
        txn.put(items.xattr_key(ino, acl.ACCESS), items.encode_xattr(acl.encode(entries)))
        flags = FLAG_XATTRS
    if kind == DIR:
        txn.put(items.xattr_key(ino, acl.DEFAULT), default)
        flags = FLAG_XATTRS
    return mode & ~0o777 | acl.mode_bits(entries), flags


def check_name(name: bytes) -> None:
    """Raise ENAMETOOLONG, ENOENT or EINVAL for an invalid name."""
    if len(name) > items.MAX_NAME:
        raise fs_error(errno.ENAMETOOLONG, repr(name[:32]) + "...")
    if not name:
        raise fs_error(errno.ENOENT, "empty name")
    if _SLASH in name or 0 in name:
        raise fs_error(errno.EINVAL, repr(name))
