"""A POSIX file system as a plain data structure: the oracle for `FileSystem`.

The model is deliberately small: a tree of dicts, without times or permissions.  Each method is
named after the `FileSystem` method that it checks, and raises `OSError` with the errno that Linux
returns. A test keeps the mapping between model inodes and real ones.
"""

import errno
import os

DIR, REG, LNK, FIFO = 4, 8, 10, 1  # the values of `d_type`
NOREPLACE, EXCHANGE = 1, 2  # the flags of renameat2


def _fail(code: int) -> OSError:
    return OSError(code, os.strerror(code))


class ModelInode:
    """One inode."""

    def __init__(self, kind: int, mode: int, uid: int = 0, gid: int = 0) -> None:
        self.kind = kind
        self.mode = mode
        self.uid = uid
        self.gid = gid
        self.names = 0  # the number of directory entries that refer to it
        self.data = bytearray()
        self.target = b""
        self.entries: dict[bytes, ModelInode] = {}
        self.parent: ModelInode | None = None
        self.removed = False  # a directory that was removed

    @property
    def nlink(self) -> int:
        if self.kind == DIR:
            return 2 + sum(n.kind == DIR for n in self.entries.values())
        return self.names

    @property
    def size(self) -> int:
        """Bytes of a file or target, number of entries of a directory."""
        if self.kind == DIR:
            return len(self.entries)
        return len(self.target) if self.kind == LNK else len(self.data)


class PosixModel:
    """The directory tree and the operations on it."""

    def __init__(self) -> None:
        self.root = ModelInode(DIR, 0o755)
        self.root.parent = self.root

    @staticmethod
    def _name(name: bytes) -> None:
        if len(name) > 255:
            raise _fail(errno.ENAMETOOLONG)

    @staticmethod
    def _dir(node: ModelInode) -> None:
        if node.removed:
            raise _fail(errno.ENOENT)
        if node.kind != DIR:
            raise _fail(errno.ENOTDIR)

    def lookup(self, parent: ModelInode, name: bytes) -> ModelInode:
        self._name(name)
        self._dir(parent)
        if name not in parent.entries:
            raise _fail(errno.ENOENT)
        return parent.entries[name]

    def make(
        self, parent: ModelInode, name: bytes, kind: int, mode: int, uid: int = 0, gid: int = 0
    ) -> ModelInode:
        """Create an inode, as create, mkdir, symlink and mknod do."""
        self._name(name)
        self._dir(parent)
        if name in parent.entries:
            raise _fail(errno.EEXIST)
        if parent.mode & 0o2000:  # A setgid directory passes on its group.
            gid = parent.gid
            if kind == DIR:
                mode |= 0o2000
        node = ModelInode(kind, mode, uid, gid)
        self._attach(parent, name, node)
        return node

    def _attach(self, parent: ModelInode, name: bytes, node: ModelInode) -> None:
        parent.entries[name] = node
        node.names += 1
        if node.kind == DIR:
            node.parent = parent

    def _detach(self, parent: ModelInode, name: bytes) -> ModelInode:
        node = parent.entries.pop(name)
        node.names -= 1
        return node

    def link(self, node: ModelInode, parent: ModelInode, name: bytes) -> ModelInode:
        self._name(name)
        self._dir(parent)
        if name in parent.entries:
            raise _fail(errno.EEXIST)
        if node.kind == DIR:
            raise _fail(errno.ESTALE if node.removed else errno.EPERM)
        if node.names == 0:
            raise _fail(errno.ENOENT)
        self._attach(parent, name, node)
        return node

    def unlink(self, parent: ModelInode, name: bytes) -> None:
        if self.lookup(parent, name).kind == DIR:
            raise _fail(errno.EISDIR)
        self._detach(parent, name)

    def rmdir(self, parent: ModelInode, name: bytes) -> None:
        node = self.lookup(parent, name)
        if node.kind != DIR:
            raise _fail(errno.ENOTDIR)
        if node.entries:
            raise _fail(errno.ENOTEMPTY)
        self._detach(parent, name).removed = True

    def _above(self, node: ModelInode) -> list[ModelInode]:
        """Return a directory and all its ancestors."""
        found = [node]
        while node is not self.root and node.parent is not None:
            node = node.parent
            found.append(node)
        return found

    def rename(
        self,
        parent: ModelInode,
        name: bytes,
        new_parent: ModelInode,
        new_name: bytes,
        flags: int = 0,
    ) -> None:
        self._name(name)
        self._name(new_name)
        self._dir(parent)
        self._dir(new_parent)
        source = self.lookup(parent, name)
        victim = new_parent.entries.get(new_name)
        if victim is not None and flags & NOREPLACE:
            raise _fail(errno.EEXIST)
        if victim is None and flags & EXCHANGE:
            raise _fail(errno.ENOENT)
        if source.kind == DIR and source in self._above(new_parent):
            raise _fail(errno.EINVAL)
        if victim is not None and victim.kind == DIR and victim in self._above(parent):
            raise _fail(errno.EINVAL if flags & EXCHANGE else errno.ENOTEMPTY)
        if victim is source:
            return
        if victim is not None and not flags & EXCHANGE:
            if source.kind == DIR and victim.kind != DIR:
                raise _fail(errno.ENOTDIR)
            if source.kind != DIR and victim.kind == DIR:
                raise _fail(errno.EISDIR)
            if victim.kind == DIR and victim.entries:
                raise _fail(errno.ENOTEMPTY)
            if self._detach(new_parent, new_name).kind == DIR:
                victim.removed = True
        self._detach(parent, name)
        if victim is not None and flags & EXCHANGE:
            self._detach(new_parent, new_name)
            self._attach(parent, name, victim)
        self._attach(new_parent, new_name, source)

    # ------------------------------------------------------------------ files

    @staticmethod
    def write(node: ModelInode, offset: int, data: bytes) -> int:
        """Write data, and clear the setuid bit (0o4000), as `truncate` and `chown` do too.

        The setgid bit (0o2000) is cleared only if the group may execute the file (0o010).
        """
        if data:
            if len(node.data) < offset:
                node.data += bytes(offset - len(node.data))
            node.data[offset : offset + len(data)] = data
            if node.mode & 0o010:
                node.mode &= ~0o2000
            node.mode &= ~0o4000
        return len(data)

    @staticmethod
    def read(node: ModelInode, offset: int, length: int) -> bytes:
        return bytes(node.data[offset : offset + length])

    @staticmethod
    def truncate(node: ModelInode, size: int) -> None:
        if node.kind == DIR:
            raise _fail(errno.EISDIR)
        if node.kind != REG:
            raise _fail(errno.EINVAL)
        del node.data[size:]
        node.data += bytes(size - len(node.data))
        if node.mode & 0o010:
            node.mode &= ~0o2000
        node.mode &= ~0o4000

    @staticmethod
    def chown(node: ModelInode, uid: int, gid: int) -> None:
        node.uid = uid
        node.gid = gid
        if node.kind != DIR:
            if node.mode & 0o010:
                node.mode &= ~0o2000
            node.mode &= ~0o4000
