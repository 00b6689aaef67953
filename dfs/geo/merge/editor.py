"""Makes inodes show shared files, as a pure function on a transaction of the volume.

The editor never overwrites what differs from an inode's binding. It leaves that part of an update
undone. The next capture then records the local change, and the merge rules decide.

A *binding* is the state in which the worker last saw or left an inode, and an *aspect* is one name
or attribute in it (`bindings.py`). `wanted` always has the aspects of the shared file. An *orphan*
is an inode without a name. The inode number 0 means that there is no inode.

A *shared file* is a file in the state that the sites exchange (`records.py`). A *capture* adds the
changes of local programs to that state (`capture.py`). An aspect is a pair of a value and the
records, or *facts*, that it comes from. The value of MODE packs (permission bits, access ACL), and
a `LocalName` is (inode of the directory, name).
"""

import errno
from collections.abc import Callable, Mapping
from itertools import count
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.ids import ROOT_INO
from dfs.client.data.contents import find_extents, overlapping
from dfs.client.posix import acl
from dfs.client.posix.attributes import FLAG_XATTRS, REPLACED_XATTR, get_inode, patch_inode
from dfs.client.posix.limits import VolumeLimits
from dfs.client.posix.namespace import Namespace
from dfs.client.posix.object_marks import mark_converted
from dfs.client.volumes.site_names import conflict_name
from dfs.errors import FsError
from dfs.geo.merge.bindings import (
    Aspect,
    InodeBinding,
    LocalName,
    fingerprint,
    linked_inode,
    local_names,
    name_aspect,
    read_attributes,
    wanted_aspects,
)
from dfs.geo.merge.records import (
    KEPT,
    MODE,
    MTIME,
    NAME,
    OWNER,
    SET_ID,
    XATTR,
    ContentVersion,
    FileId,
    SharedFile,
)
from dfs.volume import holes, items
from dfs.volume.effects import LAST, SET
from dfs.volume.held import data_bytes
from dfs.volume.items import DIR, LNK, REG, Inode
from dfs.volume.view import Txn

MAX_EXTENT_BYTES = 2 << 20  # of the extent items that one update changes
MAX_NAMES = 1000  # hard links that one update adds or removes; the next turn continues
MAX_PATH = 4096  # bytes of its former path that an orphan keeps


class NewContent(NamedTuple):
    """The extents of a version: by their offset as u64, or already written to an orphan."""

    extents: Mapping[bytes, bytes]
    data_bytes: int
    orphan: int = 0  # the inode that already has the extents, or 0
    # With `replaced`, `extents` is only the difference from the captured file, and `replaced` has
    # the old values of the extents that change or disappear.
    replaced: Mapping[bytes, bytes] | None = None  # if given, the other extents stay
    needs_new_inode: bool = False  # whether it replaces the file as a rename would
    # A site *converts* arriving chunks to its own redundancy, which changes their extents.
    originals: Mapping[bytes, bytes] | None = None  # the shared values of converted extents


class FileUpdate(NamedTuple):
    """The state that one shared file should have in the volume. Without `file`, it is deleted."""

    file_id: FileId
    kind: int
    btime: int
    file: SharedFile | None
    content: NewContent
    sets_mtime: bool = True  # A directory gets its mtime after its entries.
    replaced_path: bytes = b""  # if the merge, and no user, takes this path from the inode


class EditContext(NamedTuple):
    """What an editor needs of the worker and its session."""

    site: str
    now: int
    new_ino: Callable[[], int]
    may_be_open: Callable[[Txn], bool]


def merge_namespace(salt: bytes) -> Namespace:
    """The directory operations of a merge, which no quota refuses."""
    unlimited = VolumeLimits({})
    unlimited.limited = False
    return Namespace(salt, quota=unlimited, sets_mtime=False)


class VolumeEditor:
    """Applies updates in one transaction. `receipts` has the bindings that it has changed.

    `bindings` must include those of the updated files, of their directories, and of the inodes
    that have the names which they need.
    """

    def __init__(self, txn: Txn, bindings: Mapping[FileId, InodeBinding], ctx: EditContext) -> None:
        self.receipts: dict[int, InodeBinding | None] = {}  # None for a removed inode
        self._txn = txn
        self._ctx = ctx
        self._namespace = merge_namespace(txn.view.salt)
        self._inos = {file_id: binding.ino for file_id, binding in bindings.items()}
        self._bindings = {binding.ino: binding for binding in bindings.values()}

    def apply(self, update: FileUpdate) -> None:
        """Do as much of an update as local changes allow."""
        ino = self._inos.get(update.file_id, 0)
        file = update.file
        if ino and not self._has_bound_names(ino):
            return
        if file is None:
            if ino and self._is_removable(ino):
                self._remove(ino, update.replaced_path)
            return
        parents = {parent: self._inos.get(parent, 0) for parent, _ in file.locations}
        wanted = wanted_aspects(update.kind, file, parents)
        if ino and update.kind == REG and self._would_grant_privileges(ino, wanted):
            return
        if ino and self._was_compacted(ino, update.content):
            return
        if ino and update.content.needs_new_inode and self._is_removable(ino):
            self._remove(ino, update.replaced_path)
            if ino := self._inos.get(update.file_id, 0):
                return  # The next turn removes its remaining names.
        if not (ino := ino or self._create(update, wanted)):
            return
        self._update_names(ino, wanted)
        is_current = self._update_content(ino, file.version, update.content)
        if not (is_current and update.sets_mtime) or self._would_backdate_write(ino, wanted):
            wanted.pop(MTIME, None)
        self._update_attributes(ino, wanted)
        # The record of an S3 object is tied to its extents by a hash, the *mark*, so converted
        # extents need a further mark.
        if is_current and update.content.originals:  # The next capture shares the new mark.
            mark_converted(self._txn, ino, update.content.originals)

    # ------------------------------------------------------------------ local changes

    def _has_bound_names(self, ino: int) -> bool:
        """Whether the inode exists with exactly the names in its binding."""
        inode = linked_inode(self._txn, ino)
        names = self._bindings[ino].names
        if inode is None or (inode.kind != DIR and inode.nlink != len(names)):
            return False
        return all(self._occupant(name) == ino for name in names)

    def _is_unwritten(self, ino: int) -> bool:
        """Whether no local program has written to the inode since it was bound."""
        # An overwrite in place patches the INODE without a conflict, but it does write an extent.
        self._txn.reads(items.group(ino, items.EXTENT))
        return get_inode(self._txn, ino).dataver == self._bindings[ino].dataver

    def _would_grant_privileges(self, ino: int, wanted: Mapping[bytes, Aspect]) -> bool:
        """Whether set-ID bits could meet an owner or content that they were not meant for."""
        inode = get_inode(self._txn, ino)
        if not (inode.mode | unpack(wanted[MODE][0])[0]) & SET_ID:
            return False
        actual = read_attributes(self._txn, ino, inode)
        binding = self._bindings[ino]
        changed = any(binding.differs(key, actual[key]) for key in (MODE, OWNER))
        return changed or not self._is_unwritten(ino)

    def _would_backdate_write(self, ino: int, wanted: Mapping[bytes, Aspect]) -> bool:
        """Whether another site's `touch` of the old content could hide a local write."""
        binding = self._bindings[ino]
        touched = binding.kind == REG and binding.differs(MTIME, wanted[MTIME][0])
        return touched and not self._is_unwritten(ino)

    def _is_removable(self, ino: int) -> bool:
        if self._bindings[ino].kind == DIR:
            return not self._txn.scan(items.group(ino, items.ENTRY), limit=1)
        return self._is_unwritten(ino)

    # ------------------------------------------------------------------ inodes

    def _create(self, update: FileUpdate, wanted: Mapping[bytes, Aspect]) -> int:
        """Create an empty inode under one of its names, or return 0."""
        if (name := next(filter(self._make_room, local_names(wanted)), None)) is None:
            return 0
        txn = self._txn
        now = self._ctx.now
        kind = update.kind
        version = update.file and update.file.version
        if ino := update.content.orphan:
            self._namespace.link(txn, ino, *name, now, unnamed=True)
            inode = get_inode(txn, ino)
        else:
            ino = self._ctx.new_ino()
            mode = unpack(wanted[MODE][0])[0]
            (uid, gid) = unpack(wanted[OWNER][0])
            inode = Inode(kind, mode, uid, gid, nlink=1 + (kind == DIR), btime=update.btime)
            inode.atime = inode.mtime = now
            if version is not None:
                inode.size, inode.rdev, inode.mtime = version.size, version.rdev, version.mtime
                if kind == LNK:
                    txn.put(items.symlink_key(ino), items.encode_symlink(version.target))
            self._namespace.adopt(txn, *name, ino, inode, now)
        aspects: dict[bytes, Aspect] = {name_aspect(name): (b"", ())}
        aspects |= {key: (value, ()) for key, value in read_attributes(txn, ino, inode).items()}
        # A regular file is bound to its version only when `_update_content` gives it the content.
        shown = None if kind == REG else version
        self._bind(
            InodeBinding(ino, update.file_id, kind, update.btime, inode.dataver, shown, aspects)
        )
        return ino

    def _remove(self, ino: int, replaced_path: bytes) -> None:
        names = self._bindings[ino].names
        for name in names[:MAX_NAMES]:
            self._unlink(ino, name)
        if len(names) <= MAX_NAMES:
            del self._inos[self._bindings.pop(ino).file_id]
            self.receipts[ino] = None
            if replaced_path and self._txn.get(items.inode_key(ino)) is not None:
                self._set_xattr(ino, REPLACED_XATTR, replaced_path[-MAX_PATH:])

    def _bind(self, binding: InodeBinding) -> None:
        self._inos[binding.file_id] = binding.ino
        self._bindings[binding.ino] = self.receipts[binding.ino] = binding

    def _bind_aspect(self, ino: int, key: bytes, aspect: Aspect | None) -> None:
        binding = self._bindings[ino]
        bound = aspect and (fingerprint(aspect[0]), aspect[1])
        if binding.aspects.get(key) == bound:
            return
        if ino not in self.receipts:  # The transaction may run again on the original.
            self._bind(binding := binding._replace(aspects=dict(binding.aspects)))
        if bound is None:
            del binding.aspects[key]
        else:
            binding.aspects[key] = bound

    # ------------------------------------------------------------------ names

    def _update_names(self, ino: int, wanted: Mapping[bytes, Aspect]) -> None:
        bound, names = {*self._bindings[ino].names}, local_names(wanted)
        surplus = sorted(bound.difference(names))
        for name in [name for name in names if name not in bound][:MAX_NAMES]:
            if self._would_loop(ino, name[0]) or not self._make_room(name):
                continue
            if surplus:
                self._rename(ino, surplus.pop(), name)
            elif not self._link(ino, name):
                break
            bound.add(name)
        # Surplus names are removed only once the inode has a wanted one, or it would be deleted.
        if shown := bound.intersection(names):
            for name in shown:
                self._bind_aspect(ino, name_aspect(name), wanted[name_aspect(name)])
            for name in surplus[:MAX_NAMES]:
                self._unlink(ino, name)
        # KEPT facts protect a renamed or linked file from a deletion that has not seen them. They
        # count as seen here once the inode has all its wanted names.
        if len(shown) == len(names):
            self._bind_aspect(ino, KEPT, wanted.get(KEPT))

    def _would_loop(self, ino: int, parent: int) -> bool:
        """Whether moving the inode into `parent` would make a directory its own ancestor."""
        if self._bindings[ino].kind != DIR:
            return False
        while parent not in (ino, ROOT_INO) and (inode := linked_inode(self._txn, parent)):
            parent = inode.parent
        return parent == ino

    def _occupant(self, name: LocalName) -> int:
        entry = self._namespace.find(self._txn, *name)
        return entry[1] if entry else 0

    def _make_room(self, name: LocalName) -> bool:
        """Whether a name is free, after an inode that is about to move or go has stepped aside."""
        if linked_inode(self._txn, name[0]) is None:
            return False
        if not (ino := self._occupant(name)):
            return True
        other = self._bindings.get(ino)
        if other is None or name_aspect(name) not in other.aspects:
            return False
        if not self._has_bound_names(ino):
            return False
        # It keeps this name only if a local write saves it from deletion, which is a conflict.
        site = self._ctx.site
        identity = other.file_id
        spare = ((name[0], conflict_name(name[1], site, identity, n)) for n in count())
        self._rename(ino, name, next(each for each in spare if not self._occupant(each)))
        return True

    def _rename(self, ino: int, old: LocalName, new: LocalName) -> None:
        self._namespace.rename(self._txn, *old, *new, self._ctx.now, self._may_be_open)
        self._bind_aspect(ino, name_aspect(new), self._bindings[ino].aspects[name_aspect(old)])
        self._bind_aspect(ino, name_aspect(old), None)

    def _link(self, ino: int, name: LocalName) -> bool:
        try:
            self._namespace.link(self._txn, ino, *name, self._ctx.now)
        except FsError as e:
            if e.errno != errno.EMLINK:
                raise
            return False  # The file stays pending until some of its names are removed.
        return True

    def _unlink(self, ino: int, name: LocalName) -> None:
        if self._bindings[ino].kind == DIR:
            self._namespace.rmdir(self._txn, *name, self._ctx.now)
        else:
            self._namespace.unlink(self._txn, *name, self._ctx.now, self._may_be_open)
        self._bind_aspect(ino, name_aspect(name), None)

    def _may_be_open(self, _ino: int) -> bool:
        return self._ctx.may_be_open(self._txn)

    # ------------------------------------------------------------------ content and attributes

    def _update_content(self, ino: int, version: ContentVersion | None, new: NewContent) -> bool:
        """Return whether the inode has this version afterwards."""
        txn = self._txn
        binding = self._bindings[ino]
        if version is None or version == binding.version:
            return True
        if not self._is_unwritten(ino):
            return False
        inode = get_inode(txn, ino)
        if inode.kind == REG:
            if not new.orphan:
                self._replace_extents(ino, inode, new)
            held = new.data_bytes - data_bytes(inode)
            self._namespace.charge(txn, version.size - inode.size, 0, held=held)
            inode.size, inode.dataver = version.size, inode.dataver + 1
            inode.flags = holes.noted(inode.flags, inode.dataver, version.size - new.data_bytes)
        inode.mtime, inode.ctime = version.mtime, self._ctx.now
        txn.put(items.inode_key(ino), inode.encode())
        aspects = binding.aspects | {MTIME: (pack(inode.mtime), ())}
        self._bind(binding._replace(dataver=inode.dataver, version=version, aspects=aspects))
        return True

    def _was_compacted(self, ino: int, new: NewContent) -> bool:
        """Whether the content is as captured, but a difference of extents no longer fits."""
        if new.replaced is None or not self._is_unwritten(ino):
            return False
        txn = self._txn
        group = items.group(ino, items.EXTENT)
        for offset, value in new.extents.items():
            start = int.from_bytes(offset)
            end = start + items.decode_extent(value)[0]
            found = overlapping(find_extents(txn, ino, start, end), start, end)
            if any(extent.offset.to_bytes(8) not in new.replaced for extent in found):
                return True
        return any(txn.view.get(group + at) != value for at, value in new.replaced.items())

    def _replace_extents(self, ino: int, inode: Inode, new: NewContent) -> None:
        txn = self._txn
        group = items.group(ino, items.EXTENT)
        if new.replaced is not None:
            for offset in sorted(new.replaced.keys() - new.extents.keys()):
                txn.delete(group + offset)
        elif inode.dataver:
            txn.delete_range(group, items.group_end(group))
        for offset, value in new.extents.items():
            txn.put(group + offset, value)

    def _update_attributes(self, ino: int, wanted: Mapping[bytes, Aspect]) -> None:
        actual = read_attributes(self._txn, ino, get_inode(self._txn, ino))
        xattrs = (key for key in self._bindings[ino].aspects if key[:1] == XATTR)
        for key in sorted({*wanted, *xattrs} - {KEPT}):
            if key[:1] == NAME or self._bindings[ino].differs(key, actual.get(key)):
                continue
            aspect = wanted.get(key)
            if aspect is None or aspect[0] != actual.get(key):
                self._set_attribute(ino, key, aspect and aspect[0])
            self._bind_aspect(ino, key, aspect)

    def _set_attribute(self, ino: int, key: bytes, value: bytes | None) -> None:
        changes = [(items.F_CTIME, LAST, self._ctx.now)]
        if value is None or key[:1] == XATTR:
            self._set_xattr(ino, key[1:], value)
        elif key == MODE:
            mode, access_list = unpack(value)
            changes.append((items.F_MODE, SET, mode))
            self._set_xattr(ino, acl.ACCESS, access_list)
        elif key == OWNER:
            uid, gid = unpack(value)
            changes += [(items.F_UID, SET, uid), (items.F_GID, SET, gid)]
        else:
            changes.append((items.F_MTIME, LAST, unpack(value)))
        patch_inode(self._txn, ino, *changes)

    def _set_xattr(self, ino: int, name: bytes, value: bytes | None) -> None:
        txn = self._txn
        key = items.xattr_key(ino, name)
        if value is None:
            txn.delete(key)
        else:
            txn.put(key, items.encode_xattr(value))
            patch_inode(txn, ino, (items.F_FLAGS, SET, get_inode(txn, ino).flags | FLAG_XATTRS))
