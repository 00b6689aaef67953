"""A hard mount waits on full disks for as long as the garbage collector makes progress."""

import contextlib
import errno
import itertools
from functools import partial
from math import inf

import pytest
import trio

from dfs.client.capacity import watching
from dfs.client.data.quotas.quota import SPACE_TIMEOUT
from dfs.client.hard.outages import DEADLINE
from dfs.client.session.state import SessionState
from dfs.errors import DiskFull, FsError
from dfs.testing.client.fake_chunks import FakeChunks
from tests.unit.client.fake_capacity import Map, Nodes, cluster_of
from tests.unit.client.support import VOLUME, filesystem, new_leader, read_file

DATA = b"x" * 100_000
LONG = 90  # seconds, which a soft mount would not wait


class Shortage:
    """Fake disks with a collector, and the results of one call of each kind that needs space."""

    def __init__(self):
        self.leader = new_leader()
        self.nodes = Nodes()
        self.collector = self.nodes.status["m1"]
        self.collector |= {"gives_back": True, "searched": (100, 0)}
        self.results = {}

    def set_full(self, full):
        self.leader.chunks.full = full
        for status in self.nodes.status.values():
            status["disk_level"] = "full" if full else "near"

    async def collect(self, seconds, *, progress=False, in_vain=False):
        for _ in range(seconds):
            cycle = self.collector["searched"][0] + 1
            self.collector["searched"] = (cycle, cycle if in_vain else 0)
            if progress:
                self.collector["freed_in"] = cycle
            await trio.sleep(1)

    async def call(self, name, operation):
        try:
            await operation()
        except FsError as e:
            self.results[name] = e.errno
        else:
            self.results[name] = 0


def each_call(result):
    return dict.fromkeys(("write", "fsync", "close", "allocate", "create", "mkdir"), result)


@contextlib.asynccontextmanager
async def calls_on_full_disks(*, deadline=inf, leases=False):
    shortage = Shortage()
    shortage.set_full(False)
    shortage.leader.delegates = leases
    async with (
        filesystem(shortage.leader, deadline=deadline, flush=False, delegate=leases) as fs,
        watching(cluster_of(shortage.nodes, [Map(2)])) as watch,
        trio.open_nursery() as nursery,
    ):
        fs.quota.use_cluster_watch(watch)
        await watch.tell_now(VOLUME, fs.refuse)
        written, synced, closed, allocated = [
            (await fs.create(1, name, 0o644))[1] for name in (b"w", b"s", b"c", b"a")
        ]
        await fs.write(synced, 0, DATA)
        await fs.write(closed, 0, DATA)
        start = partial(nursery.start_soon, shortage.call)
        shortage.set_full(True)
        start("fsync", partial(fs.fsync, synced))
        start("close", partial(fs.flush, closed))
        start("allocate", partial(fs.allocate, allocated, len(DATA)))
        await trio.sleep(2)
        start("write", partial(fs.write, written, 0, DATA))
        start("create", partial(fs.create, 1, b"file", 0o644))
        start("mkdir", partial(fs.mkdir, 1, b"directory", 0o755))
        yield shortage, fs
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("leases", [False, pytest.param(True, marks=pytest.mark.full)])
async def test_calls_wait_through_a_slow_cycle_and_through_many_that_free_space(leases):
    async with calls_on_full_disks(leases=leases) as (shortage, fs):
        await trio.sleep(LONG)
        await shortage.collect(LONG, progress=True)
        assert shortage.results == {}
        assert fs.outages.is_waiting()  # The mount then looks for killed callers.
        shortage.set_full(False)
        await trio.sleep(5)
        assert shortage.results == each_call(0)
        assert await read_file(fs, (await fs.lookup(1, b"s")).ino) == DATA


@pytest.mark.parametrize(("in_vain", "seconds"), [(True, 5), (False, 80)])
async def test_calls_fail_if_cycles_find_nothing_or_never_free_what_they_find(in_vain, seconds):
    async with calls_on_full_disks() as (shortage, _):
        await shortage.collect(seconds, in_vain=in_vain)
        assert shortage.results == each_call(errno.ENOSPC)


async def test_an_unmount_ends_the_waits():
    async with calls_on_full_disks() as (shortage, fs):
        fs.outages.limit_waiting()
        await shortage.collect(int(DEADLINE) - 5, progress=True)
        assert shortage.results == each_call(errno.ENOSPC)


@pytest.mark.full
async def test_a_soft_mount_fails_despite_progress():
    async with calls_on_full_disks(deadline=DEADLINE) as (shortage, _):
        await shortage.collect(65, progress=True)
        assert shortage.results == each_call(errno.ENOSPC)


@pytest.mark.parametrize("deadline", [DEADLINE, inf], ids=["soft", "hard"])
async def test_a_commit_fails_if_its_chunks_only_get_each_others_space(deadline, monkeypatch):
    put = FakeChunks.put_prepared
    attempts = itertools.count()

    async def put_after_a_cycle(self, prepared, **options):
        """The disks are full until a GC cycle has deleted the chunks that were put before."""
        await trio.sleep(1)
        if next(attempts) % 2 == 0:
            raise DiskFull("chunkservers are full", 1.0)
        await put(self, prepared, **options)
        return 1  # the GC epoch

    leader = new_leader()
    async with filesystem(leader, deadline=deadline, flush=False) as fs:
        _, handle = await fs.create(1, b"file", 0o644)
        with monkeypatch.context() as patch, trio.fail_after(2 * SPACE_TIMEOUT):
            patch.setattr(FakeChunks, "put_prepared", put_after_a_cycle)
            patch.setattr(SessionState, "min_gc_epoch", 2)
            await fs.write(handle, 0, DATA)
            began = trio.current_time()
            with pytest.raises(FsError, match="less free space") as caught:
                await fs.fsync(handle)
        assert caught.value.errno == errno.ENOSPC
        assert trio.current_time() - began >= SPACE_TIMEOUT
        await fs.fsync(handle)  # The writes are kept until there is space.
        assert await read_file(fs, (await fs.lookup(1, b"file")).ino) == DATA
