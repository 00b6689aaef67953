"""The common operations whose costs have a budget.

Clients and three nodes run in the simulator, so the counts do not depend on the machine or its
load. They include the work that follows an operation, such as the commit of its batch. The
simulator replaces the RPC layer, which therefore has an operation of its own on real sockets.
"""

import contextlib
import os
from collections import Counter
from random import Random
from unittest import mock

import trio

from dfs.client.data.quotas.quota import set_limits
from dfs.client.keys.store import open_store
from dfs.client.paths import write_path
from dfs.metadata.intents.ring import RING_SIZE
from dfs.rpc.endpoint import RpcEndpoint
from dfs.testing.clusters import whole_cluster
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_seeded
from tests.support.costs.counting import Costs
from tests.support.costs.model_kernel import model_mount

COUNT = 200  # operations that are counted
WARM_UP = 40  # operations before those, for leases and connections
SETTLE = 0.7  # seconds in which the deferred work ends
DELAY = 0.0002  # seconds that a message or a disk's sync takes
PAGE = 4096
LARGE_FILE = 16 << 20
IMAGE_SIZE = 20 << 30
CACHE = 1 << 20  # bytes of a mount's chunk cache, so that nearly all random reads miss it


class CountingNetwork(SimNetwork):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.messages = Counter()

    @property
    def tasks(self):
        """The tasks that deliver the messages."""
        return self._nursery.child_tasks

    def _post(self, source, target, label, fn, *args):
        self.messages[label.rstrip("=!")] += 1
        super()._post(source, target, label, fn, *args)


class Scene:
    """A cluster with one volume, on which an operation is prepared and then measured."""

    def __init__(self, world, stack):
        self.world = world
        self.stack = stack
        self.costs = Costs(world.network.tasks)
        self.bytes = Random(1).randbytes
        self._mounts = 0

    async def mount(self, volume="v", **options):
        self._mounts += 1
        mount = model_mount(self.world, f"client{self._mounts}", volume, **options)
        return await self.stack.enter_async_context(mount)

    async def create_file(self, kernel, path, flags=os.O_WRONLY, *, sync=False):
        file = await kernel.create(path, flags)
        await file.write(0, self.bytes(PAGE))
        if sync:
            await file.sync()
        await file.close()

    async def measure(self, operation, *clients, warm_up=WARM_UP):
        """Count `operation(client, number)`. The clients work at once, each on its own numbers."""
        await _run_side_by_side(operation, clients, range(warm_up))
        await trio.sleep(SETTLE)
        messages = self.world.network.messages
        messages.clear()
        with self.costs.counting():
            await _run_side_by_side(operation, clients, range(warm_up, warm_up + COUNT))
            await trio.sleep(SETTLE)
        self.costs.messages.update(messages)


async def _run_side_by_side(operation, clients, numbers):
    async def work(client, own_numbers):
        for number in own_numbers:
            await operation(client, number)

    async with trio.open_nursery() as nursery:
        for place, client in enumerate(clients):
            nursery.start_soon(work, client, numbers[place :: len(clients)])


async def append(scene):
    """Append 4 KiB, and sync."""

    async def operation(file, number):
        await file.write(number * PAGE, scene.bytes(PAGE))
        await file.sync()

    kernel = await scene.mount()
    await scene.measure(operation, await kernel.create("log", os.O_WRONLY | os.O_APPEND))


async def log_line(scene):
    """Append 100 bytes without a sync, on an exclusive mount of a volume with a quota."""

    async def operation(file, number):
        await file.write(number * 100, scene.bytes(100))

    async with scene.world.filesystem(scene.world.connect("admin"), "v") as fs:
        await set_limits(fs.session, IMAGE_SIZE)
    kernel = await scene.mount(mode="rwx")
    await scene.measure(operation, await kernel.create("log", os.O_WRONLY | os.O_APPEND))


async def open_large_file(scene, content, flags, **options):
    kernel = await scene.mount(cache_bytes=CACHE, **options)
    await write_path(kernel.fs, b"large", content)
    await kernel.fs.session.sync()
    return await kernel.open("large", flags)


async def overwrite(scene):
    """Overwrite 8 KiB of a large file, and sync its data."""
    random = Random(1)

    async def operation(file, _number):
        await file.write(random.randrange(0, LARGE_FILE, 2 * PAGE), scene.bytes(2 * PAGE))
        await file.sync(data_only=True)

    file = await open_large_file(scene, scene.bytes(LARGE_FILE), os.O_RDWR)
    await scene.measure(operation, file)


async def journal_commit(scene):
    """Write to an image as ext4 does for a synced append: data, journal, flush, record, flush."""

    async def operation(image, number):
        journal = IMAGE_SIZE // 2 + number * 6 * PAGE
        await image.write(number * PAGE, scene.bytes(2 * PAGE))
        await image.write(journal, scene.bytes(5 * PAGE))
        await image.sync()
        await image.write(journal + 5 * PAGE, scene.bytes(PAGE))
        await image.sync()

    kernel = await scene.mount(mode="rwx")
    image = await kernel.create("image")
    await image.write(IMAGE_SIZE - PAGE, bytes(PAGE))
    await scene.measure(operation, image)


async def random_read(scene, **options):
    """Read 4 KiB of a large file from a chunkserver on another machine."""
    random = Random(1)
    content = scene.bytes(LARGE_FILE)

    async def operation(file, _number):
        offset = random.randrange(0, LARGE_FILE, PAGE)
        assert await file.read(offset, PAGE) == content[offset : offset + PAGE]

    await scene.measure(operation, await open_large_file(scene, content, os.O_RDONLY, **options))


async def page_read(scene):
    """The same on an exclusive mount, which writes paged chunks."""
    await random_read(scene, mode="rwx")


async def create(scene, mounts=1):
    """Create a file, write 4 KiB, and close it."""

    async def operation(kernel, number):
        await scene.create_file(kernel, f"files/{number}")

    kernels = [await scene.mount() for _ in range(mounts)]
    await kernels[0].mkdir("files")
    await scene.measure(operation, *kernels)


async def shared_create(scene):
    """Create, write and close files on two mounts in one directory."""
    await create(scene, mounts=2)


async def maildir(scene):
    """Create, write, sync, close and rename files on two mounts in one maildir."""

    async def operation(kernel, number):
        await scene.create_file(kernel, f"tmp/{number}", os.O_WRONLY | os.O_EXCL, sync=True)
        await kernel.rename(f"tmp/{number}", f"new/{number}")

    first = await scene.mount()
    await first.mkdir("tmp")
    await first.mkdir("new")
    await scene.measure(operation, first, await scene.mount())


async def first_read(scene):
    """Open, read and close a file of 4 KiB that another mount has written, without a warm-up."""

    async def operation(kernel, number):
        file = await kernel.open(f"files/{number}")
        assert len(await file.read(0, PAGE)) == PAGE
        await file.close()

    writer = await scene.mount()
    reader = await scene.mount()
    await writer.mkdir("files")
    for number in range(COUNT):
        await scene.create_file(writer, f"files/{number}")
    await scene.measure(operation, reader, warm_up=0)


async def kv_put(scene):
    """Put 100 bytes under a new key of a last-writer-wins keyspace."""

    async def operation(keys, number):
        await keys.put(b"lww/%d" % number, scene.bytes(100))

    keys = await scene.stack.enter_async_context(open_store(scene.world.connect("client")))
    await keys.create_keyspace(b"lww/", "lww")
    await trio.sleep(3)  # The nodes count their rows.
    await scene.measure(operation, keys)


async def _measure_in_cluster(operation, seed):
    cluster = whole_cluster.make_whole_cluster(
        Random(seed),
        network_class=CountingNetwork,
        delay=(DELAY, DELAY),
    )
    async with cluster as world, contextlib.AsyncExitStack() as stack:
        for machine in world.machines:
            for disk in machine.disks.values():
                disk.sync_delay = DELAY
        await world.create_volume("v")
        scene = Scene(world, stack)
        await operation(scene)
    return scene.costs


async def rpc():
    """Send a small request over a real socket, and receive its reply."""
    costs = Costs()
    # The clock stands still, so that no timeout ends while the kernel delivers a message.
    trio.lowlevel.current_clock().autojump_threshold = float("inf")

    def handle(_context, _args, _data):
        costs.messages["intent.log"] += 2
        return (), b""

    async def call():
        args = (bytes(16), 1, 1, 1, 1, 1, bytes(PAGE))
        await client.call(address, "intent.log", args, timeout=1)

    options = {"cluster_id": bytes(16), "clock": SimClock(), "random": Random(1)}
    server = RpcEndpoint(name="server", **options)
    client = RpcEndpoint(name="client", **options)

    async def serve(task_status):
        handlers = {"intent.log": handle}
        await server.serve("tcp://127.0.0.1:0", handlers, started=task_status.started)

    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        await nursery.start(client.run)
        address = await nursery.start(serve)
        await call()
        costs.messages.clear()
        with costs.counting():
            for _ in range(COUNT):
                await call()
        nursery.cancel_scope.cancel()
    return costs


OPERATIONS = {
    operation.__name__: operation
    for operation in (
        append,
        log_line,
        overwrite,
        journal_commit,
        random_read,
        page_read,
        create,
        shared_create,
        maildir,
        first_read,
        kv_put,
        rpc,
    )
}


def measure(name, seed=1):
    """Return the `Costs` of `COUNT` operations."""
    if name == "rpc":
        return run_seeded(rpc, seed=seed)
    return measure_scene(OPERATIONS[name], seed)


def measure_scene(operation, seed=1):
    """Return the `Costs` that `operation(scene)` has counted."""
    # The simulator's small intent logs would be full most of the time.
    with mock.patch.object(whole_cluster, "RING", RING_SIZE):
        return run_seeded(_measure_in_cluster, operation, seed, seed=seed)
