"""Random operations that run on dfs and on a reference file system."""

import errno

import trio
from hypothesis import strategies as st

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import Caller
from dfs.errors import FsError
from dfs.testing.client.posix_model import DIR, FIFO, LNK, REG, PosixModel
from dfs.volume.trees import tree
from tests.unit.client.support import VOLUME, names, read_file

NAMES = (b"a", b"b", b"c", b"d", b"x" * 255, b"x" * 256)
SIZES = (0, 1, 100, 4096, 4097, 70_000, (4 << 20) - 5, (4 << 20) + 9)
OPS = {
    "create": 6,
    "mkdir": 5,
    "symlink": 1,
    "mknod": 1,
    "link": 4,
    "unlink": 3,
    "rmdir": 3,
    "rename": 6,
    "noreplace": 1,
    "exchange": 3,
    "write": 6,
    "read": 3,
    "truncate": 3,
    "chmod": 1,
    "chown": 2,
    "stat": 2,
    "list": 2,
    "open": 2,
    "close": 2,
    "flush": 2,
    "checkpoint": 1,
    "wait": 1,
}
small = st.integers(0, 7)


class Pair:
    """A FileSystem and the oracle, run side by side."""

    def __init__(self, leader, fs, sizes=SIZES):
        self.leader = leader
        self.fs = fs
        self.sizes = sizes
        self.oracle = PosixModel()
        self.nodes = [self.oracle.root]  # every node that ever was
        self.inos = {id(self.oracle.root): ROOT_INO}
        self.handles = []  # (node, handle)

    def ino(self, node):
        return self.inos[id(node)]

    def pick(self, i, *kinds):
        found = [n for n in self.nodes if not kinds or n.kind in kinds]
        return found[-1 - i % len(found)] if found else None

    async def both(self, expected, actual):
        """Run one operation on both; returns (oracle's result, our result) or None for an error."""
        try:
            want, want_error = expected(), None
        except OSError as e:
            want, want_error = None, e.errno
        try:
            got, got_error = await actual(), None
        except FsError as e:
            got, got_error = None, e.errno
        name = errno.errorcode.get
        assert got_error == want_error, f"{name(got_error or 0)} instead of {name(want_error or 0)}"
        return None if want_error else (want, got)

    async def made(self, done):
        if done is not None:
            node, attr = done
            self.nodes.append(node)
            self.inos[id(node)] = attr.ino

    async def step(self, what, a, b, c, d):
        fs, oracle, name, other = self.fs, self.oracle, NAMES[b % 6], NAMES[d % 6]
        where = self.pick(a, DIR) if a % 4 else self.pick(a)
        if where.kind != DIR and not self.alive(where):
            where = oracle.root  # the inode number of a removed file no longer identifies it
        there = self.pick(c, DIR)
        anything = self.pick(c)
        file = self.pick(c, REG)
        caller = Caller(a, c)
        if what == "create":

            async def create():
                attr, handle = await fs.create(self.ino(where), name, 0o644 | d << 9, caller)
                await fs.release(handle)
                return attr

            await self.made(
                await self.both(lambda: oracle.make(where, name, REG, 0o644 | d << 9, a, c), create)
            )
        elif what == "mkdir":
            await self.made(
                await self.both(
                    lambda: oracle.make(where, name, DIR, 0o700 | (d & 2) << 9, a, c),
                    lambda: fs.mkdir(self.ino(where), name, 0o700 | (d & 2) << 9, caller),
                )
            )
        elif what == "symlink":
            done = await self.both(
                lambda: oracle.make(where, name, LNK, 0o777, a, c),
                lambda: fs.symlink(self.ino(where), name, b"t" * (1 + d), caller),
            )
            if done:
                done[0].target = b"t" * (1 + d)
            await self.made(done)
        elif what == "mknod":
            await self.made(
                await self.both(
                    lambda: oracle.make(where, name, FIFO, 0o600, a, c),
                    lambda: fs.mknod(self.ino(where), name, FIFO << 12 | 0o600, 0, caller),
                )
            )
        elif what == "link":
            if self.alive(anything):
                await self.both(
                    lambda: oracle.link(anything, where, name),
                    lambda: fs.link(self.ino(anything), self.ino(where), name),
                )
        elif what == "unlink":
            await self.both(
                lambda: oracle.unlink(where, name), lambda: fs.unlink(self.ino(where), name)
            )
        elif what == "rmdir":
            await self.both(
                lambda: oracle.rmdir(where, name), lambda: fs.rmdir(self.ino(where), name)
            )
        elif what in ("rename", "noreplace", "exchange"):
            flags = {"rename": 0, "noreplace": 1, "exchange": 2}[what]
            await self.both(
                lambda: oracle.rename(where, name, there, other, flags),
                lambda: fs.rename(self.ino(where), name, self.ino(there), other, flags),
            )
        elif what in ("chmod", "chown", "stat") and self.alive(anything):
            if what == "chmod":
                await fs.setattr(self.ino(anything), mode=0o6010 | b)
                anything.mode = 0o6010 | b
            elif what == "chown":
                await fs.setattr(self.ino(anything), uid=b, gid=d)
                oracle.chown(anything, b, d)
            await self.compare(anything)
        elif what == "truncate" and self.alive(anything):
            size = self.sizes[b % len(self.sizes)]
            await self.both(
                lambda: oracle.truncate(anything, size),
                lambda: fs.setattr(self.ino(anything), size=size),
            )
        elif what == "list" and where.kind == DIR and not where.removed:
            assert await names(fs, self.ino(where)) == sorted(where.entries)
        elif what == "open" and file is not None and self.alive(file):
            handle = await fs.open(self.ino(file), readable=True, writable=True)
            self.handles.append((file, handle))
        elif what == "checkpoint":
            self.leader.checkpoint(VOLUME)
        elif what == "wait":
            await trio.sleep(0.4 * a)
        elif self.handles:
            await self.use(what, a, b, c, d)

    async def use(self, what, a, b, c, d):
        """Operations on open files."""
        file, handle = self.handles[a % len(self.handles)]
        offset = self.sizes[b % len(self.sizes)]
        if what == "write":
            data = bytes([65 + c]) * SIZES[d % 6]
            assert await self.fs.write(handle, offset, data) == len(data)
            self.oracle.write(file, offset, data)
        elif what == "read":
            got = bytes(await self.fs.read(handle, offset, SIZES[d]))
            assert got == self.oracle.read(file, offset, SIZES[d])
        elif what == "flush":
            await self.fs.flush(handle)
        elif what == "close":
            await self.fs.release(handle)
            self.handles.remove((file, handle))

    def alive(self, node):
        if node.kind == DIR:
            return not node.removed
        return node.names > 0 or any(n is node for n, _ in self.handles)

    async def compare(self, node):
        attr = await self.fs.getattr(self.ino(node))
        want = (node.kind, node.uid, node.gid, node.nlink, node.size)
        assert (attr.kind, attr.uid, attr.gid, attr.nlink, attr.size) == want
        assert oct(attr.mode) == oct(node.mode)

    async def compare_all(self, fs):
        """The whole tree as `fs` shows it."""
        old, self.fs = self.fs, fs
        reached, pending = set(), [self.oracle.root]
        while pending:
            node = pending.pop()
            if id(node) in reached:
                continue
            reached.add(id(node))
            await self.compare(node)
            if node.kind == DIR:
                assert await names(fs, self.ino(node)) == sorted(node.entries)
                for name, child in node.entries.items():
                    assert (await fs.lookup(self.ino(node), name)).ino == self.ino(child)
                pending += node.entries.values()
                if node.parent is not None:
                    above = await fs.lookup(self.ino(node), b"..")
                    assert above.ino == self.ino(node.parent)
            elif node.kind == REG:
                assert await read_file(fs, self.ino(node)) == bytes(node.data)
            elif node.kind == LNK:
                assert await fs.readlink(self.ino(node)) == node.target
        self.fs = old
        await fs.files.writeback.flush_all()  # close left these changes to the next commit
        stats = await fs.statfs()
        files = [n for n in self.nodes if id(n) in reached]
        assert stats.inodes == len(files)
        assert stats.used == sum(n.size for n in files if n.kind == REG)
        return len(files)


def volume_items(leader):
    volume = leader.volumes[VOLUME]
    leader.checkpoint(VOLUME)
    return dict(tree.scan(lambda name: tree.decode(leader.blobs.stored[name]), volume.root))
