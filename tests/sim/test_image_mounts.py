"""An image mount fails only as a disk can: it waits for space and for the network."""

import contextlib
import errno
import itertools
import os
from functools import partial
from math import inf
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.capacity import watching
from dfs.client.data.quotas.quota import read_limits, set_limits
from dfs.client.fsck import fsck
from dfs.client.history.purge import purge
from dfs.client.registry import Registry, create_volume, open_registry, open_volume_by_name
from dfs.client.session.naming import make_session_name
from dfs.cluster.formats import ORDERED
from dfs.cluster.map import CHUNK, METADATA, ClusterMap
from dfs.errors import Forbidden, FsError, InvalidArgument, NotFound
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.handlers.contents import KEEP_SIZE, PUNCH_HOLE
from dfs.fuse.image import space
from dfs.fuse.image.handlers import REFUSAL_TIMEOUT, ImageOperations
from dfs.fuse.image.pace import SMALL_WRITE
from dfs.fuse.kernel.transport import KernelTransport
from dfs.fuse.protocol import UNCACHED
from dfs.geo.linking import become_site, promote
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.rpc import calls
from dfs.testing.client.scenario_links import MBIT
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.geo.site_cluster import make_sites
from dfs.testing.simulator.disk import SimDisk
from dfs.wire.geo_report import MIRROR
from dfs.wire.methods.session_rpc import OPEN, OpenRequest
from tests.sim.linked_sites import sent
from tests.support.costs.model_kernel import ModelCaches

pytestmark = pytest.mark.full

SIZE = 1 << 20
DATA = Random(1).randbytes(SIZE // 4)
ROOT = SimpleNamespace(uid=0, gid=0, pid=0, umask=0)


class Device:
    """Sends the requests of a loop device."""

    def __init__(self, fs, handlers, handle):
        self.fs = fs
        self._handlers = handlers
        self._handle = handle

    async def write(self, offset, data):
        await self._handlers.write(self._handle, offset, data, ROOT, False, os.O_DIRECT)

    def write_nowait(self, offset, data):
        ino = self._handlers.cache.open_inodes.inode(self._handle)
        return self._handlers.write_nowait(self._handle, ino, offset, data, os.O_RDWR | UNCACHED)

    async def read(self, offset, length):
        return bytes(await self._handlers.read(self._handle, offset, length, 0, True))

    async def flush(self):
        await self._handlers.fsync(self._handle, False)

    async def discard(self, offset, length):
        await self._handlers.fallocate(self._handle, PUNCH_HOLE | KEEP_SIZE, offset, length, ROOT)

    async def store(self, offset, data):
        await self.write(offset, data)
        await self.flush()


@contextlib.asynccontextmanager
async def cluster_with_volume(size=SIZE):
    async with make_whole_cluster(Random(1)) as world:
        await create_volume(world.connect("operator"), "v", {"block": "raw", "quota_bytes": size})
        yield world


@contextlib.asynccontextmanager
async def attached(world):
    cluster = world.connect("mount")
    async with (
        watching(cluster) as watch,
        world.filesystem(
            cluster, "v", mode="rwx", deadline=inf, name=make_session_name("mount /m", 1, 7)
        ) as fs,
        trio.open_nursery() as nursery,
    ):
        fs.quota.use_cluster_watch(watch)
        await watch.tell_now(fs.session.volume, fs.refuse)
        handlers = ImageOperations(fs, KernelCache(fs, ModelCaches()), KernelTransport().forms)
        nursery.start_soon(handlers.space.run)
        nursery.start_soon(handlers.limit_refusals)
        opened, _ = await handlers.create(ROOT_INO, b"image", 0o100600, os.O_RDWR, ROOT)
        device = Device(fs, handlers, opened.fh)
        await device.store(SIZE - 1, b"\0")
        await trio.sleep(1)
        yield device
        nursery.cancel_scope.cancel()


async def stored(world, length=SIZE // 4):
    async with world.filesystem(world.connect("reader"), "v", mode="ro") as fs:
        handle = await fs.open((await fs.lookup(ROOT_INO, b"image")).ino)
        return bytes(await fs.read(handle, 0, length))


def set_full(world, role, full):
    for machine in world.machines:
        machine.disks[role].full = full


async def test_an_image_can_be_written_completely_again_and_again():
    async with cluster_with_volume() as world, attached(world) as device:
        for _ in range(2):
            await device.write(0, DATA * 4)
            await device.store(0, DATA * 4)


@pytest.mark.parametrize(("mbit", "stride"), [(20, 1), (100, 3)], ids=["stream", "scattered"])
async def test_a_copy_puts_little_data_ahead_of_a_flush_and_still_fills_the_link(mbit, stride):
    """The clock is virtual, so times count the bytes that the link has carried."""
    piece = Random(2).randbytes(SIZE // 2 - 8)
    numbers = list(range(48, 0, -1))
    offsets = {number: number * stride * SIZE // 2 for number in numbers}
    commits = []

    async def copy():
        while numbers:
            number = numbers.pop()
            await device.write(offsets[number], number.to_bytes(8) + piece)

    async with cluster_with_volume(128 * SIZE) as world:
        world.chunk_client = partial(world.chunk_client, machine=b"")  # It is another machine.
        async with attached(world) as device:
            world.network.add_link(mbit * MBIT, ["mount"])
            await device.flush()
            began = trio.current_time()
            async with trio.open_nursery() as nursery:
                for _ in range(32):
                    nursery.start_soon(copy)
                while nursery.child_tasks:
                    await trio.sleep(0.05)
                    before = trio.current_time()
                    await device.store(0, b"row")
                    commits.append(trio.current_time() - before)
            await device.flush()
            seconds_for_a_mib = SIZE / (mbit * MBIT)
            assert max(commits) < 4 * seconds_for_a_mib
            assert trio.current_time() - began < 1.5 * 24 * seconds_for_a_mib
            for number, offset in offsets.items():
                assert await device.read(offset, 8) == number.to_bytes(8)


async def test_an_overwrite_by_a_loop_device_takes_the_short_path():
    async with cluster_with_volume() as world, attached(world) as device:
        await device.write(0, DATA)
        assert device.write_nowait(8192, bytes(8192))
        assert await device.read(8191, 2) == DATA[8191:8192] + b"\0"


async def test_a_stream_of_small_writes_does_not_starve_a_large_one():
    numbers = itertools.count()
    is_written = False

    async def stream():
        while not is_written:
            number = next(numbers)
            await device.write(number % 512 * SMALL_WRITE, Random(number).randbytes(SMALL_WRITE))
            await trio.sleep(0.001)

    async def flush_often():
        while not is_written:
            await device.flush()
            await trio.sleep(0.3)

    async with cluster_with_volume(128 * SIZE) as world:
        world.chunk_client = partial(world.chunk_client, machine=b"")
        async with attached(world) as device, trio.open_nursery() as nursery:
            world.network.add_link(100 * MBIT, ["mount"])
            await device.flush()
            nursery.start_soon(flush_often)
            for _ in range(8):
                nursery.start_soon(stream)
            await trio.sleep(1)
            with trio.fail_after(2):  # The link carries 24 MiB in that time.
                await device.write(100 * SIZE, bytes(SIZE // 2))
            is_written = True


async def test_scattered_writes_make_room_for_themselves():
    async with cluster_with_volume(128 * SIZE) as world, attached(world) as device:
        await device.flush()
        with trio.fail_after(0.9):  # Later, their age would commit these incomplete windows.
            for number in range(12):
                await device.write(number * 8 * SIZE, DATA * 4)


@pytest.mark.parametrize(("role", "sectors"), [(CHUNK, 0), (METADATA, 120)])
async def test_writes_wait_for_full_disks_and_continue(role, sectors):
    async def fill():
        # Scattered sectors are stored inline, and use up what the journals have preallocated.
        for number in range(sectors):
            await device.store(number % 64 * 16384, Random(number).randbytes(16000))
            await trio.sleep(0.6)
        await device.store(0, DATA * 4)

    async with cluster_with_volume() as world, attached(world) as device:
        set_full(world, role, True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fill)
            await trio.sleep(150)
            assert nursery.child_tasks
            set_full(world, role, False)
        assert await stored(world, SIZE) == DATA * 4


@pytest.mark.parametrize("role", [CHUNK, METADATA])
async def test_a_full_cluster_takes_the_writes_of_a_deletion_but_no_more(role, monkeypatch):
    def usage(disk):
        return 100 << 30, (5 << 30) - 1 if disk in full else 50 << 30

    full = []
    monkeypatch.setattr(SimDisk, "usage", usage)
    monkeypatch.setattr(space, "ALLOWANCE", len(DATA))
    async with cluster_with_volume() as world, attached(world) as device:
        full += [machine.disks[role] for machine in world.machines]
        await trio.sleep(40)
        assert device.fs.quota.full or device.fs.quota.full_of_data
        with trio.fail_after(1):
            await device.store(0, DATA)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(device.store, 0, DATA[::-1])
            await trio.sleep(10)
            assert nursery.child_tasks
            await device.discard(0, len(DATA))
        assert await stored(world) == DATA[::-1]


@pytest.mark.parametrize("has_reader", [False, True], ids=["same session", "new session"])
async def test_unsynced_data_survives_a_partition_in_which_its_chunk_is_collected(has_reader):
    async with cluster_with_volume() as world, attached(world) as device:
        session = device.fs.session
        for _ in range(20):  # The session gets the write lease.
            await device.store(0, b"x")
        await device.write(0, DATA)
        await device.fs.files.writeback.commit_all()
        assert session.has_pending
        world.network.isolate("mount")
        if has_reader:
            await stored(world)
        table = RefCounts(":memory:")
        deleted = 0
        for _ in range(6):
            await trio.sleep(20)
            deleted += (await GcCycle(world.connect("collector"), table, urgent=True).run()).deleted
        assert deleted
        world.network.heal()
        assert await device.read(0, len(DATA)) == DATA
        await device.flush()
        await session.commit_pending()
        assert session.generation == 1 + has_reader
        assert await stored(world) == DATA
        assert session.retained_bytes == 0


async def test_nothing_is_written_after_a_lost_write():
    async def lose_a_write():
        async with attached(world) as device:
            await device.write(0, DATA)
            (file,) = device.fs.files.dirty.files.values()
            device.fs.files.errors.discard_writes(file, "a test has dropped it")
            for _ in range(3):
                with pytest.raises(FUSEError) as failure:
                    await device.store(0, DATA)
                assert failure.value.errno == errno.EIO
            ended.append(device.fs.session.has_ended)

    ended = []
    async with cluster_with_volume() as world:
        with pytest.raises(FsError):
            await lose_a_write()
        assert ended == [True]
        assert not any(await stored(world))


async def test_a_failed_background_commit_refuses_no_write():
    async with cluster_with_volume() as world, attached(world) as device:
        await device.write(0, b"x")
        (file,) = device.fs.files.dirty.files.values()
        file.failures.write_back_failed(FsError("the session was lost as soon as it was open"))
        await device.store(0, DATA)
        assert await stored(world) == DATA


@pytest.mark.parametrize("call", ["write", "fsync", "clear"])
async def test_any_failed_change_is_final(call, monkeypatch):
    async def fail(*_, **__):
        raise MemoryError

    async def change(device):
        await device.discard(0, SIZE)
        await device.store(0, DATA)

    ended = []
    async with cluster_with_volume() as world:
        with contextlib.suppress(FsError):  # Closing reports the end too.
            async with attached(world) as device:
                monkeypatch.setattr(type(device.fs), call, fail)
                with pytest.raises(FUSEError):
                    await change(device)
                ended.append(device.fs.session.has_ended)
    assert ended == [True]


@pytest.mark.parametrize(("cause", "seconds"), [(FsError, 2), (Forbidden, 40), (NotFound, 0.1)])
async def test_a_read_fails_only_if_its_data_is_lost(cause, seconds, monkeypatch):
    async def read(fs, *arguments):
        if trio.current_time() < end:
            raise FsError("a chunk is unreadable") from cause("by a test")
        return await original(fs, *arguments)

    async with cluster_with_volume() as world, attached(world) as device:
        original = type(device.fs).read
        monkeypatch.setattr(type(device.fs), "read", read)
        end = trio.current_time() + seconds
        with pytest.raises(FUSEError) if cause is NotFound else contextlib.nullcontext():
            assert await device.read(0, 1) == b"\0"
        await device.store(0, DATA)


def revoke(device, monkeypatch):
    async def refuse(*_, **__):
        await trio.sleep(0.01)
        raise Forbidden("the credential is no longer valid")

    monkeypatch.setattr(device.fs.session.cluster.rpc, "call", refuse)


async def test_a_write_waits_for_a_new_credential(monkeypatch):
    async with cluster_with_volume() as world, attached(world) as device:
        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as until_renewed:
                revoke(device, until_renewed)
                await trio.sleep(20)
                assert device.fs.session.refusal
                nursery.start_soon(device.store, 0, DATA)
                await trio.sleep(40)
        assert await stored(world) == DATA


async def test_a_revoked_device_fails_for_good(monkeypatch):
    async def write():
        async with attached(world) as device:
            revoke(device, monkeypatch)
            await trio.sleep(20)
            with trio.fail_after(2 * REFUSAL_TIMEOUT), pytest.raises(FUSEError):
                await device.store(0, DATA)
            ended.append(device.fs.session.has_ended)

    ended = []
    async with cluster_with_volume() as world:
        with contextlib.suppress(FsError):  # Closing reports the end too.
            await write()
    assert ended == [True]


async def test_a_new_volume_is_sound_and_permits_formatting():
    async with cluster_with_volume() as world:
        assert (await fsck(world.connect("cli"), "v")).problems == []
        async with world.filesystem(world.connect("reader"), "v", mode="ro") as fs:
            assert await fs.lookup(ROOT_INO, b"unformatted")


async def test_a_purge_does_not_claim_that_no_restore_point_has_the_file():
    async with cluster_with_volume() as world, open_registry(world.connect("cli")) as volumes:
        with pytest.raises(InvalidArgument, match="any restore point may contain"):
            await purge(volumes, await volumes.find("v"), b"/secret")


async def test_before_the_switch_an_older_client_can_only_read_whichever_node_it_asks(monkeypatch):
    monkeypatch.setattr(ClusterMap, "founding_format", ORDERED)
    async with cluster_with_volume() as world:
        old = world.connect("old")
        old.rpc.release = "0.5.0"
        volume = (await open_volume_by_name(old, "v")).volume_id
        for node in old.get_map().nodes:
            ask = partial(calls.call, old.rpc, node.address(METADATA), OPEN, timeout=5)
            with pytest.raises(InvalidArgument, match="upgrade dfs"):
                await ask(OpenRequest(volume, "rwx", old.random.randbytes(16), "dfs rm"))
            await ask(OpenRequest(volume, "ro", old.random.randbytes(16), "dfs get"))


async def test_a_block_volume_cannot_become_a_site():
    async with cluster_with_volume() as world, open_registry(world.connect("cli")) as volumes:
        with pytest.raises(InvalidArgument, match="use a mirror"):
            await become_site(volumes, await volumes.find("v"), "here")


async def test_a_promoted_mirror_is_a_block_volume_of_the_current_size():
    async with make_sites(Random(1), {"near": 1, "far": 1}) as (near, far):
        await near.operate(Registry.delete)
        await near.operate(Registry.create, {"block": "raw", "quota_bytes": SIZE})
        await near.add(far, MIRROR)
        async with near.mount("rwx") as volume:
            await volume.write_bytes("image", DATA)
            await set_limits(volume.fs.session, 2 * SIZE)
            await sent(near, MIRROR)
        await far.operate(promote)
        assert (await far.operate(Registry.find)).params["block"] == "raw"
        async with far.mount("rwx") as volume:
            assert await volume.read_bytes("image") == DATA
            assert await read_limits(volume.fs.session) == (2 * SIZE, 0)
