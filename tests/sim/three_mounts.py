"""Three simulated soft mounts of one volume, which have the same files open."""

import contextlib
from random import Random

import trio

from dfs.client.paths import make_directories, resolve
from dfs.errors import FsError
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.support.shared_writes import MOUNTS, PATHS, require_content
from tests.unit.client.support import read_file


class Mount:
    """A file system with the rule of mounts, which has all files open."""

    def __init__(self, name, fs, scope):
        self.name = name
        self.fs = fs
        self.kill = scope.cancel
        self.handles = {}
        self.inos = {}

    async def open(self, path):
        self.inos[path] = (await resolve(self.fs, b"/" + path.encode())).ino
        self.handles[path] = await self.fs.open(self.inos[path], writable=True)

    async def perform(self, call):
        fs = self.fs
        handle = self.handles[call.path]
        ino = self.inos[call.path]
        if call.kind == "write":
            await fs.write(handle, call.offset, call.data)
        elif call.kind == "append":
            await fs.append(handle, call.data)
        elif call.kind == "truncate":
            await fs.setattr(ino, size=call.offset)
        elif call.kind == "stat":
            require_content(call, (await resolve(fs, b"/" + call.path.encode())).size)
        elif call.kind == "fstat":
            await fs.session.refresh(ino)
            require_content(call, bytes(await fs.read(handle, 0, len(call.content) + 1)))
        elif call.kind == "open":
            require_content(call, await read_file(fs, ino))
        elif call.kind == "reopen":
            await fs.release(handle)
            await self.open(call.path)
        else:
            parent = (await resolve(fs, b"/" + call.path.rpartition("/")[0].encode())).ino
            for _ in range(2):
                await fs.mknod(parent, b"temporary", 0o644)
                await fs.unlink(parent, b"temporary")


class Claim:
    """Three mounts of one volume. They end as in a crash."""

    def __init__(self, world, nursery):
        self.world = world
        self.mounts = []
        self._nursery = nursery
        self._started = 0

    async def mount(self):
        self._started += 1
        mount = await self._nursery.start(self._run, f"client{self._started}")
        for path in PATHS:
            await mount.open(path)
        return mount

    async def _run(self, name, task_status):
        cluster = self.world.connect(name)
        with trio.CancelScope() as scope, contextlib.suppress(FsError):
            async with self.world.filesystem(cluster, "v", coherent_writes=True) as fs:
                task_status.started(Mount(name, fs, scope))
                await trio.sleep_forever()


@contextlib.asynccontextmanager
async def claim(seed=1):
    failure = None
    async with (
        make_whole_cluster(Random(seed), delay=(0.0002, 0.001)) as world,
        trio.open_nursery() as nursery,
    ):
        await world.create_volume("v")
        async with world.filesystem(world.connect("builder"), "v") as fs:
            for path in PATHS:
                directory, _, name = path.encode().rpartition(b"/")
                await make_directories(fs, b"/" + directory)
                await fs.mknod((await resolve(fs, b"/" + directory)).ino, name, 0o644)
        made = Claim(world, nursery)
        made.mounts = [await made.mount() for _ in range(MOUNTS)]
        try:
            yield made
        except AssertionError as e:
            failure = e
        world.network.heal()
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
