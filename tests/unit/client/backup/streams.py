"""Streams in memory, and volumes to send."""

import contextlib
from functools import partial
from random import Random

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.backup.format import StreamReader
from dfs.client.backup.sending import StreamSender
from dfs.client.backup.source import source
from dfs.client.backup.target import receive
from dfs.client.chunks.client import ChunkClient
from dfs.client.registry import open_registry
from dfs.testing.clusters.chunk_cluster import inline


class Parts:
    """A sink that keeps everything; a part is full when it has `limit` bytes."""

    full = False

    def __init__(self, limit=1 << 40):
        self.parts = [bytearray()]
        self.limit = limit

    async def write(self, buffers):
        for buffer in buffers:
            self.parts[-1] += buffer
        self.full = len(self.parts[-1]) >= self.limit

    async def next_part(self, number):
        assert number > 1
        self.parts.append(bytearray())

    def all(self):
        return b"".join(self.parts)


def reading(data, name="test", pause=0):
    """A reader of bytes, which come slowly if they should."""
    view, at = memoryview(bytes(data)), 0

    async def read(length):
        nonlocal at
        if pause:
            await trio.sleep(pause)
        found = view[at : at + length]
        at += len(found)
        return found

    return StreamReader(read, name, inline)


def chunks_of(cluster, params):
    return ChunkClient(
        *(cluster.rpc, cluster.get_map, cluster.clock),
        salt=params["salt"],
        random=cluster.random,
        offload=inline,
        machine=b"",
    )


@contextlib.asynccontextmanager
async def registry(world, name="backup"):
    async with open_registry(world.connect(name)) as volumes:
        yield volumes


async def send(world, volume, sink=None, **options):
    """The sink with all of the stream."""
    sink = Parts() if sink is None else sink
    async with registry(world, "sender") as volumes, source(volumes, volume, **options) as found:
        chunks = chunks_of(volumes.cluster, found.there.params)
        await StreamSender(found.there, chunks, sink, alive=found.renew).run(found.head)
    return sink


async def take(world, name, data, receiver="receiver", pause=0, **options):
    async with registry(world, receiver) as volumes:
        make = partial(chunks_of, volumes.cluster)
        return await receive(volumes, name, reading(data, pause=pause), make, **options)


async def fill(fs, random=None, files=20):
    """Directories, links, attributes, small files and large ones; path -> content."""
    random = random or Random(1)
    found = {}
    for number in range(files):
        directory = await fs.mkdir(ROOT_INO, b"d%d" % number, 0o755)
        size = random.choice((0, 100, 5_000, 300_000, 700_000))
        data = random.randbytes(size // 2) + bytes(size - size // 2)
        attr, handle = await fs.create(directory.ino, b"file", 0o640)
        if data:
            await fs.write(handle, 0, data)
        await fs.flush(handle)
        await fs.release(handle)
        await fs.link(attr.ino, ROOT_INO, b"link%d" % number)
        await fs.symlink(directory.ino, b"symlink", b"file")
        await fs.setxattr(attr.ino, b"user.number", b"%d" % number)
        found[b"d%d/file" % number] = data
    return found
