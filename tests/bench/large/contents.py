"""What the large volume contains, and the programs that write it.

    /tree/dA/dB/file-N   nine tenths of the files, 1,000 in a directory; built as tree nodes
    /wide/file-N         one tenth of the files; created by the client library
    /huge                10 TiB for ten million files; 64 MiB are written, and then copied

A file has 40 random bytes, which take as much metadata as a reference to a chunk. Every thousandth
file of /wide has a chunk of its own.
"""

import sys
import time
from pathlib import Path

import trio
from blake3 import blake3

from dfs.base.ids import NODE_BITS, ROOT_INO, first_ino, session_id
from dfs.client.diagnosis import reached
from dfs.client.opening import open_volume
from dfs.client.registry import open_volume_by_name
from dfs.client.session.requests.tree_replacement import replace_tree
from dfs.client.session.session import open_session
from dfs.volume import items
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.trees import node

VOLUME = "large"
EACH, FAN_OUT = 1000, 100  # files in a directory of /tree; such directories in their parent
SMALL, CHUNKED, PERIOD = 40, 32 << 10, 64 << 20  # bytes
FIRST = first_ino(session_id((1 << NODE_BITS) - 1, 1))  # of a node that the cluster never has


class Contents:
    """The paths and data of a volume of `files` files, a multiple of 10,000."""

    def __init__(self, files):
        self.files = files
        self.planted = files * 9 // 10
        self.wide = range(self.planted, files)
        self.huge = (10 << 40) * files // 10**7 // PERIOD * PERIOD
        leaves = range(self.planted // EACH)
        self.branches = [leaves[at : at + FAN_OUT] for at in leaves[::FAN_OUT]]
        self.planted_inodes = 2 + len(self.branches) + len(leaves) + self.planted
        self.inodes = self.planted_inodes + len(self.wide) + 2

    def path(self, n):
        directory = "wide" if n in self.wide else f"tree/d{n // EACH // FAN_OUT}/d{n // EACH}"
        return f"{directory}/file-{n}"

    def data(self, n):
        return blake3(b"%d" % n).digest(CHUNKED if n >= self.planted and not n % 1000 else SMALL)

    def huge_data(self, offset, length):
        return blake3(b"huge").digest(length, seek=offset % PERIOD)

    def planted_items(self, salt):
        """The items of / and /tree in key order, as a client would have written them."""
        began = time.time_ns() - 10**13

        def inode(ino, kind, parent, size, links):
            at = began + max(0, ino - FIRST) * 312_347
            mode, version = (0o755, 0) if kind == DIR else (0o644, 1)
            value = Inode(kind, mode, 0, 0, 0, size, links, at, at, at, at, parent, 0, version)
            return items.inode_key(ino), value.encode()

        def directory(ino, parent, kind, children):
            yield inode(ino, DIR, parent, len(children), 2 + len(children) * (kind == DIR))
            for cookie, name in sorted((items.name_hash(salt, name), name) for name in children):
                entries = items.encode_entries(((name, children[name], kind),))
                yield items.entry_key(ino, cookie), entries

        step = 1 + FAN_OUT * (1 + EACH)
        branches = {b"d%d" % b: FIRST + 1 + b * step for b in range(len(self.branches))}
        yield items.USAGE_KEY, items.encode_usage(self.planted * SMALL, self.planted_inodes)
        yield from directory(ROOT_INO, ROOT_INO, DIR, {b"tree": FIRST})
        yield from directory(FIRST, ROOT_INO, DIR, branches)
        for branch, numbers in zip(branches.values(), self.branches, strict=True):
            leaves = {b"d%d" % d: branch + 1 + d % FAN_OUT * (1 + EACH) for d in numbers}
            yield from directory(branch, FIRST, DIR, leaves)
            for leaf, d in zip(leaves.values(), numbers, strict=True):
                files = list(enumerate(range(d * EACH, (d + 1) * EACH), leaf + 1))
                yield from directory(leaf, branch, REG, {b"file-%d" % n: ino for ino, n in files})
                for ino, n in files:
                    yield inode(ino, REG, leaf, SMALL, 1)
                    yield items.extent_key(ino, 0), items.encode_inline(self.data(n))


def nodes_of(row, salt, level):
    """Cut one level of a tree into nodes, and yield (last key, encoded node)."""
    cut, keys, values = node.cutter(salt, level), [], []
    for key, value in row:
        keys.append(key)
        values.append(value)
        if cut(key, len(value)):
            yield key, node.encode(level, keys, values)
            keys, values = [], []
    if keys:
        yield keys[-1], node.encode(level, keys, values)


async def plant(contents, cluster_file):
    async with reached(cluster_file) as cluster:
        info = await open_volume_by_name(cluster, VOLUME)
        await replace_items(cluster, info, contents.planted_items(info.params["salt"]))


async def replace_items(cluster, info, row):
    """Give a volume the tree of these items, which are in key order."""
    level = 0
    while level == 0 or len(row) > 1:
        above, batch = [], []
        for last, blob in nodes_of(row, info.params["salt"], level):
            if len(batch) == 256:
                await cluster.blobs.put_many(batch, timeout=300)
                batch = []
            above.append((last, node.node_id(blob)))
            batch.append(blob)
        await cluster.blobs.put_many(batch, timeout=300)
        row, level = above, level + 1
    async with open_session(cluster, info.volume_id, mode="rwx") as session:
        await replace_tree(session, row[0][1])


async def create(contents, cluster_file):
    async with open_volume(cluster_file, VOLUME) as volume:
        fs = volume.fs
        wide = await fs.mkdir(ROOT_INO, b"wide", 0o755)
        for n in contents.wide:
            _, handle = await fs.create(wide.ino, b"file-%d" % n, 0o644)
            await fs.write(handle, 0, contents.data(n))
            await fs.flush(handle)
            await fs.release(handle)
            if not n % 16:
                await trio.lowlevel.checkpoint()


async def extend(contents, cluster_file):
    async with open_volume(cluster_file, VOLUME) as volume:
        fs, size = volume.fs, 0
        _, handle = await fs.create(ROOT_INO, b"huge", 0o644)
        while size < PERIOD:
            size += await fs.write(handle, size, contents.huge_data(size, items.MAX_EXTENT))
        while size < contents.huge:
            start = size % PERIOD
            length = min(size - start, contents.huge - size, 1 << 30)
            size += await fs.copy(handle, start, handle, size, length)
        await fs.fsync(handle)
        await fs.release(handle)


if __name__ == "__main__":
    program = {"plant": plant, "create": create, "extend": extend}[sys.argv[1]]
    trio.run(program, Contents(int(sys.argv[2])), Path(sys.argv[3]))
