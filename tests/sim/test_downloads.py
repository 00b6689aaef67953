"""Downloads onto older and incomplete local copies, from simulated chunkservers."""

# ruff: noqa: ASYNC230, ASYNC240 - blocking calls keep the virtual clock still

import errno
import fcntl
import os
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
import trio
from fsspec.callbacks import Callback

from dfs.base.clock import SystemClock
from dfs.base.hashing import digest
from dfs.base.ids import Scheme
from dfs.chunks.format import BLOCK, PAGE
from dfs.chunks.sealing import Sealer
from dfs.chunkserver import handlers
from dfs.chunkserver.handlers import ChunkHandlers
from dfs.cli.common.location import VolumeLocation
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.files.put_get import GetTransfer, PutTransfer
from dfs.client.chunks.client import ChunkClient
from dfs.client.paths import make_directories, read_path, resolve, write_path
from dfs.client.transfer.download import reuse, sync_batches, turns
from dfs.client.transfer.download.partial_files import partial_paths
from dfs.client.transfer.job import SyncJob, SyncOptions
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.single_files import StreamedContent
from dfs.client.transfer.sync import TreeSync
from dfs.client.volume import Volume
from dfs.daemon.workers import Worker
from dfs.errors import InvalidArgument
from dfs.fsspec.copies import RaisingObserver
from dfs.fsspec.downloads import download_file
from dfs.system import linux
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from tests.unit.client.support import filesystem, names, new_leader

MIB = 1 << 20
SCHEME = Scheme(k=2, m=1)
NOISE = Random(1).randbytes(MIB + 1234)
TEXT = NOISE.hex().encode()[: len(NOISE)]
TARGET = Path("f")


@pytest.fixture(autouse=True)
def _deterministic(monkeypatch, tmp_path):
    """The virtual clock would run on while a real thread works."""

    async def without_thread(function, *args):
        await trio.lowlevel.checkpoint()
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    monkeypatch.setattr(trio.from_thread, "check_cancelled", lambda: None)
    monkeypatch.setattr(Worker, "run", lambda _self: trio.Event().wait())
    monkeypatch.chdir(tmp_path)


class Source:
    """A volume. Each download is a new client, and `received` counts what its reads return."""

    def __init__(self, cluster, leader, fs):
        self.cluster = cluster
        self.leader = leader
        self.fs = fs
        self.received = 0

    @asynccontextmanager
    async def reader(self):
        seed = self.cluster.random.getrandbits(32)
        async with filesystem(self.leader, seed=seed, mode="ro") as fs:
            yield fs
            self.received = fs.chunk_store.statistics()["read_bytes"]

    async def get(self, path=b"/f", *, force=True, errors=0):
        problems = ErrorReporter()
        async with self.reader() as fs:
            transfer = GetTransfer(fs, problems, recursive=True, force=force)
            await transfer.run([VolumeLocation("v", path, directory=False)], path[1:])
        assert problems.count == errors
        return transfer.totals

    async def expect(self, *, at_most):
        await self.get()
        is_equal = TARGET.read_bytes() == await read_path(self.fs, b"/f")
        assert is_equal
        assert self.received <= at_most
        assert os.listdir() == ["f"]

    async def overwrite(self, places, length):
        handle = await self.fs.open((await resolve(self.fs, b"/f")).ino, writable=True)
        for at in places:
            await self.fs.write(handle, at, self.cluster.random.randbytes(length))
        await self.fs.flush(handle)
        await self.fs.release(handle)


@asynccontextmanager
async def stored(data=NOISE, form=""):
    class FormClient(ChunkClient):
        async def prepare(self, data, **_):
            return await super().prepare(data, paged="paged" in form)

    def connect():
        copies = SCHEME.redundancy() if "coded" in form else 3
        name = f"client{cluster.random.getrandbits(32)}"
        client = cluster.client(name, client_class=FormClient, copies=copies)
        if "sealed" in form:
            client.encrypt(Sealer(bytes(32)))
        return client

    async with stripe_cluster(SCHEME, 3, seed=1) as cluster:
        leader = new_leader()
        leader.chunk_client = connect
        async with filesystem(leader) as fs:
            await write_path(fs, b"/f", data)
            yield Source(cluster, leader, fs)


def tamper(path, data):
    before = path.stat()
    path.write_bytes(data)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def leave(data, number=0):
    path = Path(os.fsdecode(partial_paths(b"f")[number]))
    path.touch(0o600)
    path.write_bytes(data)
    return path


@pytest.mark.full
@pytest.mark.parametrize("data", [NOISE, TEXT], ids=["raw", "compressed"])
@pytest.mark.parametrize(
    "form", ["plain", "paged", "sealed", "coded", "paged sealed", "paged sealed coded"]
)
async def test_only_differences_are_fetched_whichever_side_has_changed(data, form):
    async with stored(data, form) as source:
        TARGET.write_bytes(data[:500_000] + b"rot" + data[500_003:] + b"longer")
        await source.expect(at_most=BLOCK)
        await source.overwrite(range(PAGE, MIB, 2 * BLOCK), PAGE)
        await source.expect(at_most=BLOCK)
        needs_dead_bytes = "coded" in form or (form == "sealed" and data is TEXT)
        await source.expect(at_most=MIB if needs_dead_bytes else 0)
        with TARGET.open("r+b") as file:
            file.write(b"rot")
        await source.expect(at_most=MIB if needs_dead_bytes else BLOCK)


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.full) for n in (1, 2))])
async def test_insertions_and_deletions_cost_a_few_blocks_each(seed):
    random = Random(seed)
    old = bytearray(random.randbytes((1 + 4 * seed) * MIB))
    async with stored(bytes(old)) as source:
        for _ in range(edits := 1 + 3 * seed):
            at = random.randrange(len(old) // 2)
            old[at : at + random.randrange(9000)] = random.randbytes(random.randrange(9000))
        TARGET.write_bytes(old)
        await source.expect(at_most=edits * 4 * BLOCK)


async def test_leftovers_of_another_version_do_not_show_through_holes():
    async with stored(NOISE[: 2 * BLOCK]) as source:
        await source.overwrite([500_000], 10)
        await source.fs.setattr((await resolve(source.fs, b"/f")).ino, size=700_000)
        leave(NOISE)
        leave(TEXT, 2)
        await source.expect(at_most=0)


async def test_tree_continues_without_force_after_a_failure(monkeypatch):
    def fail_midway(descriptor, data, offset, write=os.pwrite):
        if offset:
            raise OSError(errno.ETIMEDOUT, "the file server does not answer")
        return write(descriptor, data[: MIB // 2], offset)

    async with stored(b"") as source:
        await make_directories(source.fs, b"/d/e")
        await write_path(source.fs, b"/d/e/done", TEXT[:200_000])
        await write_path(source.fs, b"/d/large", NOISE)
        with monkeypatch.context() as patch:
            patch.setattr(os, "pwrite", fail_midway)
            await source.get(b"/d", force=False, errors=1)
        assert not Path("d/large").exists()
        assert [path.stat().st_mode & 0o777 for path in Path("d").glob(".dfs-*")] == [0o600]
        tamper(Path("d/e/done"), NOISE[:200_000])
        totals = await source.get(b"/d", force=False, errors=1)
        assert (totals.bytes_reused, totals.bytes_fetched) == (MIB // 2, len(NOISE) - MIB // 2)
        tamper(Path("d/e/done"), TEXT[:200_000])
        assert (await source.get(b"/d", force=False)).unchanged == 2
        assert source.received == 0
        assert sorted(os.listdir("d")) == ["e", "large"]


async def test_a_file_that_is_too_large_leaves_nothing_and_starves_no_other(monkeypatch):
    def free_bytes(*_):
        return 5 * MIB - sum(path.stat().st_size for path in Path("d").iterdir())

    def write(descriptor, data, offset, write=os.pwrite):
        if not free_bytes():
            raise OSError(errno.ENOSPC, "full")
        return write(descriptor, data[: free_bytes()], offset)

    async with stored(b"") as source:
        await make_directories(source.fs, b"/d")
        await write_path(source.fs, b"/d/0", Random(2).randbytes(9 * MIB))
        for name in b"1234":
            await write_path(source.fs, b"/d/%c" % name, NOISE)
        monkeypatch.setattr(os, "pwrite", write)
        monkeypatch.setattr(LocalTree, "free_bytes", free_bytes)
        await source.get(b"/d", errors=1)
    assert sorted(os.listdir("d")) == [*"1234"]


async def test_a_full_disk_loses_the_partial_files_that_no_download_writes(monkeypatch):
    abandoned, busy = (Path(f".dfs-get-{digit * 16}") for digit in "01")
    abandoned.touch(0o600)
    busy.touch(0o600)

    def write(*arguments, write=os.pwrite):
        if abandoned.exists():
            raise OSError(errno.ENOSPC, "full")
        return write(*arguments)

    async with stored(NOISE) as source:
        monkeypatch.setattr(os, "pwrite", write)
        with busy.open("wb") as writer:
            fcntl.flock(writer, fcntl.LOCK_EX)
            await source.get()
    assert sorted(os.listdir()) == [busy.name, TARGET.name]


@pytest.mark.parametrize(("limit", "workers"), [(64, 8), (130, 18), (1024, 72)])
def test_the_files_of_a_batch_fit_into_the_limit_of_descriptors(monkeypatch, limit, workers):
    monkeypatch.setattr(turns.resource, "getrlimit", lambda _: (limit, limit))
    assert turns.download_workers() == workers


async def test_sync_first_removes_the_partial_files_that_nobody_needs():
    abandoned, busy = (Path(f".dfs-get-{digit * 16}") for digit in "01")
    abandoned.touch()
    changes = []
    observer = RaisingObserver()
    observer.changed = lambda action, path: changes.append((action, Path(path).name))
    async with stored(b"data") as source:
        with busy.open("wb") as writer:
            fcntl.flock(writer, fcntl.LOCK_EX)
            volume = VolumeTree("v", source.fs, None)
            job = SyncJob(volume, LocalTree(b"."), SyncOptions(delete=True), observer)
            await TreeSync(job, SystemClock()).run([b"/"], b".")
    assert changes.index(("delete", abandoned.name)) < changes.index(("copy", "f"))
    assert sorted(os.listdir()) == [busy.name, "f"]


@pytest.mark.parametrize("fault", ["", "syncfs", "check_writeback"])
async def test_small_files_are_synced_together_before_they_get_their_names(monkeypatch, fault):
    durable = set()
    flushes = []

    def fail(_descriptor):
        raise OSError(errno.EIO, "lost")

    def sync_one(descriptor):
        flushes.append(descriptor)
        durable.add(os.fstat(descriptor).st_ino)

    def sync_all(descriptor):
        flushes.append(descriptor)
        durable.update(path.stat().st_ino for path in Path("d").iterdir() if path.stat().st_size)

    def rename(old, new, rename=os.rename):
        assert os.path.isdir(old) or os.stat(old).st_ino in durable
        rename(old, new)

    device = os.stat(".").st_dev
    disk = SimpleNamespace(device=f"{os.major(device)}:{os.minor(device)}", kind="ext4")
    monkeypatch.setattr(sync_batches, "mounts", lambda: [disk])
    monkeypatch.setattr(os, "fdatasync", sync_one)
    monkeypatch.setattr(os, "rename", rename)
    monkeypatch.setattr(linux, "syncfs", sync_all)
    if fault:
        monkeypatch.setattr(linux, fault, fail)
    count = 2 * sync_batches.MAX_FILES
    async with stored(b"") as source:
        await make_directories(source.fs, b"/d")
        for number in range(count):
            await write_path(source.fs, b"/d/%d" % number, b"small")
        await source.get(b"/d", errors=count if fault == "check_writeback" else 0)
    assert len(os.listdir("d")) == (0 if fault == "check_writeback" else count)
    assert len(flushes) == (count if fault == "syncfs" else 2)


@pytest.mark.needs("root")
async def test_planted_files_are_never_written():
    symbolic, hard, _, _ = partial_paths(b"f")
    for name in "one", "other":
        Path(name).touch(0o600)
    os.symlink("one", symbolic)
    os.link("other", hard)
    os.chown(foreign := leave(b"", 2), 7, 7)
    (exposed := leave(b"", 3)).chmod(0o644)
    with exposed.open("rb") as spy, foreign.open("rb") as owner:
        async with stored(b"secret") as source:
            await source.get()
        assert spy.read() == owner.read() == b""
    assert not any(Path(path).read_bytes() for path in ("one", "other"))
    assert (TARGET.read_bytes(), TARGET.stat().st_uid) == (b"secret", 0)


@pytest.mark.full
async def test_concurrent_downloads_leave_one_complete_file():
    async with stored() as source:
        leave(TEXT)
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(source.get)
        assert os.listdir() == ["f"]
        await source.expect(at_most=0)


@pytest.mark.full
@pytest.mark.parametrize(("form", "node"), [("", 1), ("coded", 1), ("coded", 2), ("coded", 3)])
async def test_reuse_survives_a_dead_server_among_older_ones(monkeypatch, form, node):
    def older_table(self, table=ChunkHandlers.table):
        return {name: handler for name, handler in table(self).items() if name != "chunk.digest"}

    monkeypatch.setattr(ChunkHandlers, "table", older_table)
    async with stored(NOISE, form) as source:
        TARGET.write_bytes(NOISE)
        await source.overwrite([100_000], PAGE)
        source.cluster.crash(node)
        await source.expect(at_most=PAGE)


@pytest.mark.full
async def test_dead_cluster_keeps_the_old_file_and_the_progress():
    async with stored() as source:
        TARGET.write_bytes(b"old")
        left = leave(NOISE[: MIB // 2])
        for node in 1, 2, 3:
            source.cluster.crash(node)
        await source.get(errors=1)
        assert (TARGET.read_bytes(), left.stat().st_size) == (b"old", MIB // 2)


@pytest.mark.full
async def test_leftovers_are_not_uploaded_and_sync_deletes_them_after_their_use():
    async with stored() as source:
        leave(NOISE[:MIB])
        Path(".dfs-get-0123456789abcdef").touch()
        fs = source.fs
        put = PutTransfer(fs, fs.chunk_store, ErrorReporter(), recursive=True, force=False)
        await put.run([os.getcwdb()], VolumeLocation("v", b"/up", directory=False))
        assert await names(fs, (await resolve(fs, b"/up")).ino) == []
        options = SyncOptions(delete=True, bandwidth=10_000)
        job = SyncJob(VolumeTree("v", fs, None), LocalTree(b"."), options, RaisingObserver())
        with trio.fail_after(5):  # Reused bytes do not count against the limit.
            await TreeSync(job, SystemClock()).run([b"/"], b".")
        assert job.totals.bytes_reused == MIB
        assert sorted(os.listdir()) == ["f", "up"]


@pytest.mark.full
async def test_fsspec_reuses_the_old_file_and_keeps_its_mode():
    TARGET.write_bytes(NOISE[:MIB])
    TARGET.chmod(0o640)
    async with stored() as source, source.reader() as fs:
        volume = Volume(fs, fs.chunk_store)
        progress = Callback()
        await download_file(
            volume, "/f", target=TARGET, content=StreamedContent(), callback=progress
        )
    assert (source.received, progress.value) == (len(NOISE) - MIB, len(NOISE))
    assert TARGET.stat().st_mode & 0o777 == 0o640


@pytest.mark.full
async def test_server_refuses_impossible_ranges():
    async with stripe_cluster(SCHEME, 3, seed=1) as cluster:
        chunk_id = await cluster.client(copies=3).put(NOISE)
        await trio.sleep(1)
        for ranges in (), ((-1, 1),), ((1, BLOCK),), ((1 << 40, 1),), ((0, 1),) * 3000:
            with pytest.raises(InvalidArgument):
                await cluster.call(1, "chunk.digest", chunk_id, ranges)


@pytest.mark.parametrize("has_partial_file", [True, False])
async def test_new_file_is_synced_before_it_gets_its_mode_and_name(monkeypatch, has_partial_file):
    synced = []

    def note(descriptor):
        status = os.fstat(descriptor)
        synced.append((status.st_size, status.st_mode & 0o777, TARGET.exists()))

    if not has_partial_file:
        for path in partial_paths(b"f"):
            os.mkdir(path)
    monkeypatch.setattr(os, "fdatasync", note)
    async with stored(b"data") as source:
        await source.get()
    assert synced == [(4, 0o600, False)]


async def test_data_that_the_disk_has_refused_is_not_reused(monkeypatch):
    def fail(_descriptor):
        raise OSError(errno.EIO, "lost")

    monkeypatch.setattr(os, "fdatasync", fail)
    async with stored(NOISE[: 2 * BLOCK]) as source:
        await source.get(errors=1)
    assert os.listdir() == []


@pytest.mark.full
@pytest.mark.parametrize("paths", [(b"/f", b"/g"), (b"/",)])
async def test_download_into_an_existing_directory_continues_without_force(paths):
    async def errors(paths):
        problems = ErrorReporter()
        transfer = GetTransfer(source.fs, problems, recursive=True, force=False)
        await transfer.run([VolumeLocation("v", path, directory=False) for path in paths], b".")
        return problems.count

    async with stored(b"data") as source:
        await source.fs.setattr((await resolve(source.fs, b"/f")).ino, mode=0o600)
        await write_path(source.fs, b"/g", b"more")
        assert await errors([b"/f"]) == 0
        assert await errors([b"/f"]) == 1
        assert await errors(paths) == 0
        TARGET.chmod(0o644)
        tamper(Path("g"), b"mine")
        assert await errors(paths) == 2
        assert Path("g").read_bytes() == b"mine"


@pytest.mark.full
@pytest.mark.parametrize("fault", ["lie", "decay"])
async def test_one_bad_server_cannot_vouch_for_wrong_bytes(monkeypatch, fault):
    asked = []

    def first_is_bad(blocks, chunk_id, first, ranges, honest=handlers.range_digests):
        asked.append(chunk_id)
        if asked.count(chunk_id) > 1:
            return honest(blocks, chunk_id, first, ranges)
        if fault == "decay":
            return honest(blocks[:-4] + b"rust", chunk_id, first, ranges)
        return [digest(bytes(length)) for _, length in ranges]

    monkeypatch.setattr(handlers, "range_digests", first_is_bad)
    async with stored(NOISE[: 2 * BLOCK]) as source:
        await source.overwrite([PAGE], PAGE)
        TARGET.write_bytes(bytes(2 * BLOCK))
        await source.expect(at_most=3 * BLOCK)
    assert len(asked) == 3


@pytest.mark.full
async def test_reuse_starts_again_after_a_long_stretch_without_a_match():
    changed = reuse.STREAMING + 4 * MIB
    data = Random(2).randbytes(changed + 8 * MIB)
    async with stored(data) as source:
        TARGET.write_bytes(bytes(changed) + data[changed:])
        assert (await source.get()).bytes_reused == 8 * MIB
        assert digest(TARGET.read_bytes()) == digest(data)


async def test_a_slow_sync_of_the_whole_disk_is_not_repeated_at_once(monkeypatch):
    calls = []

    async def wait_for_other_programs(descriptor):
        calls.append(descriptor)
        await trio.sleep(2 * sync_batches.SLOW_SYNC)
        return True

    device = os.stat(".").st_dev
    disk = SimpleNamespace(device=f"{os.major(device)}:{os.minor(device)}", kind="ext4")
    monkeypatch.setattr(sync_batches, "mounts", lambda: [disk])
    monkeypatch.setattr(sync_batches, "_sync_all", wait_for_other_programs)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    count = 4 * sync_batches.MAX_FILES
    async with stored(b"") as source:
        await make_directories(source.fs, b"/d")
        for number in range(count):
            await write_path(source.fs, b"/d/%d" % number, b"small")
        await source.get(b"/d")
    assert len(os.listdir("d")) == count
    assert 1 <= len(calls) <= 2  # A second batch may have been full before the first one ended.
