"""Unsynced changes survive a network partition in which garbage collection deletes their chunks."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.rewriting.moving import ExtentMover
from dfs.client.fsck import fsck
from dfs.client.history.purge import purge
from dfs.client.registry import open_registry
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import FsError
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.system import linux
from dfs.testing.simulator.disk import SimDisk
from dfs.volume.items import extent_key
from tests.sim.client_scene import play
from tests.sim.staged_files import chunks_of, extract, get_lease, stage
from tests.sim.succession_stories import SurvivingMount
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full

DATA = Random(1).randbytes(100_000)


@pytest.fixture
def collect():
    async def run(scene, cycles=4):
        for _ in range(cycles):
            await GcCycle(scene.operator, counts, urgent=True).run()

    with contextlib.closing(RefCounts(":memory:")) as counts:
        yield run


def is_stored(scene, chunk_id):
    return any(node.store.has(chunk_id) for node in scene.world.nodes(CHUNK))


def has_bytes(disk, wanted):
    names = [f"{folder}/{name}" for folder in ("journals", "lsm") for name in disk.listdir(folder)]
    return any(wanted in file.pread(file.size(), 0) for file in map(disk.open, names))


def cut_from_journal(scene, fs):
    for machine in scene.world.machines:
        scene.world.network.block(fs.session.cluster.rpc.name, f"m{machine.number}")


async def rewrite(fs, ino):
    files = fs.files
    mover = ExtentMover(fs.session, fs.chunk_store, files.reader, files.contents, files.table)
    await mover.move([(extent_key(ino, 0), extent_key(ino, 1 << 30))], lambda _: True)


async def patched_file(fs, name):
    """Write `DATA` as a chunk and an inline extent."""
    attr, handle = await fs.create(ROOT_INO, name, 0o644)
    await fs.write(handle, 0, bytes(100) + DATA[100:])
    await fs.flush(handle)
    await fs.write(handle, 0, DATA[:100])
    await fs.flush(handle)
    await fs.release(handle)
    return attr.ino


async def leave_rewrites(scene, fs):
    """Leave a staged and a rewritten file, whose chunks only pending batches reference."""
    await get_lease(fs)
    patched = await patched_file(fs, b"patched")
    await stage(fs)
    await fs.session.commit_pending()
    cut_from_journal(scene, fs)
    files = await stage(fs)
    await trio.sleep(0.3)
    await rewrite(fs, patched)
    return files | {patched: DATA}


async def lose_chunks(scene, fs, files, collect):
    chunks = {chunk for ino in files for chunk in await chunks_of(fs, ino) if chunk}
    scene.world.network.isolate(fs.session.cluster.rpc.name)
    await collect(scene)
    assert len(chunks) >= len(files)
    assert not any(is_stored(scene, chunk) for chunk in chunks)


async def check(scene, fs, files):
    assert not [ino for ino in files if await read_file(fs, ino) != files[ino]]
    await fs.session.commit_pending()
    assert not fs.session.retained_bytes
    reader = await scene.mount("checker", mode="ro")
    assert not [ino for ino in files if await read_file(reader, ino) != files[ino]]
    assert not (await fsck(scene.operator, "v")).problems


@pytest.mark.parametrize("has_reader", [False, True], ids=["same session", "new session"])
def test_collected_chunks_are_put_again(collect, has_reader):
    async def story(scene):
        await collect(scene, 1)
        fs = await scene.mount("mount")
        files = await leave_rewrites(scene, fs)
        attr, handle = await fs.create(ROOT_INO, b"reserved", 0o644)
        await fs.allocate(handle, 9000, start=0)
        files[attr.ino] = bytes(9000)
        files[await extract(fs, b"large", DATA * 6)] = DATA * 6
        await lose_chunks(scene, fs, files, collect)
        if has_reader:
            await (await scene.mount("reader", mode="ro")).list(ROOT_INO)
        scene.world.network.heal()
        await check(scene, fs, files)
        assert fs.session.generation == 1 + has_reader

    play(story)


@pytest.mark.parametrize("has_reader", [False, True], ids=["same session", "new session"])
def test_collected_chunks_wait_calmly_for_the_reserve(collect, monkeypatch, has_reader):
    free = {}
    monkeypatch.setattr(SimDisk, "usage", lambda disk: (100 << 30, free.get(disk, 50 << 30)))

    async def story(scene):
        disks = [machine.disks[CHUNK] for machine in scene.world.machines]
        watches = [node.store.disk_watch for node in scene.world.nodes(CHUNK)]
        await collect(scene, 1)
        fs = await scene.mount("mount")
        await get_lease(fs)
        await fs.session.commit_pending()
        cut_from_journal(scene, fs)
        files = {await extract(fs, b"large", DATA * 6): DATA * 6}
        await lose_chunks(scene, fs, files, collect)
        if has_reader:
            await (await scene.mount("reader", mode="ro")).list(ROOT_INO)
        free.update(dict.fromkeys(disks, 1 << 30))
        assert {watch.level().label for watch in watches} == {"full"}
        scene.world.network.heal()
        await trio.sleep(10)
        assert 0 < max(watch.refused for watch in watches) < 100
        free.update(dict.fromkeys(disks, 4 << 30))
        await check(scene, fs, files)

    play(story)


def test_a_delayed_batch_commits_although_it_has_deleted_its_only_chunk(collect):
    async def story(scene):
        await collect(scene, 1)
        fs = await scene.mount("mount")
        await get_lease(fs)
        await fs.session.commit_pending()
        ino = await write_file(fs, ROOT_INO, b"file", DATA)
        await fs.setattr(ino, size=0)
        await lose_chunks(scene, fs, {}, collect)
        scene.world.network.heal()
        await check(scene, fs, {ino: b""})

    play(story)


@pytest.mark.parametrize("mode", ["rw", "rwx"])
def test_a_successor_needs_no_chunk_of_a_rewrite(collect, mode):
    async def story(scene):
        await collect(scene, 1)
        mount = SurvivingMount(scene, handoff.fileno(), mode)
        fs = await mount.serve()
        files = await leave_rewrites(scene, fs)
        await fs.unlink(ROOT_INO, files.pop(max(files))[:6].hex().encode())
        for ino, data in files.items():
            handle = await fs.open(ino, writable=True)
            await fs.write(handle, 9, b"new")
            await fs.clear(handle, 1000, 2000)
            await fs.setattr(ino, size=9000)
            files[ino] = data[:9] + b"new" + data[12:1000] + bytes(1000) + data[2000:9000]
        await lose_chunks(scene, fs, files, collect)
        mount.kill()
        await check(scene, await mount.serve(), files)

    with open(linux.memfd_create("handoff"), "rb") as handoff:
        play(story)


@pytest.mark.parametrize("source_is", ["rewritten", "changed"])
def test_a_stranded_copy_follows_only_an_unchanged_source(collect, source_is):
    async def story(scene):
        fs = await scene.mount("mount", deadline=300)
        source = await patched_file(fs, b"source")
        _, chunk = await chunks_of(fs, source)
        await get_lease(fs)
        await fs.session.commit_pending()
        scene.world.network.isolate("mount")
        attr, handle = await fs.create(ROOT_INO, b"copy", 0o644)
        await fs.copy(await fs.open(source, writable=False), 50, handle, 7, 80_000)
        await fs.setattr(attr.ino, size=70_007)
        other = await scene.mount("other")
        if source_is == "changed":
            writer = await other.open(source, writable=True)
            await other.write(writer, 500, b"later")
            await other.fsync(writer)
        await other.mkdir(ROOT_INO, b"ends the lease", 0o755)
        await rewrite(other, source)
        await other.session.commit_pending()
        await collect(scene, 5)
        assert not is_stored(scene, chunk)
        scene.world.network.heal()
        if source_is == "changed":
            with pytest.raises(FsError):
                await fs.session.commit_pending()
            await other.session.refresh()
            assert b"copy" not in [name for name, _, _ in await other.list(ROOT_INO)]
        else:
            await check(scene, fs, {attr.ino: bytes(7) + DATA[50:70_050]})

    play(story)


def test_retained_chunks_stay_within_the_allowance_of_writes():
    async def story(scene):
        fs = await scene.mount("mount")
        await get_lease(fs)
        fs.files.dirty.allowance.limit = limit = 4 << 20
        cut_from_journal(scene, fs)
        with trio.move_on_after(5) as waiting:
            for n in range(5):
                await write_file(fs, ROOT_INO, b"%d" % n, Random(n).randbytes(3 << 19))
        assert waiting.cancelled_caught
        assert 0 < fs.session.retained_bytes <= limit

    play(story)


def test_a_purge_deletes_the_chunks_of_staged_and_rewritten_files(collect):
    async def story(scene):
        fs = await scene.mount("mount")
        await get_lease(fs)
        patched = await patched_file(fs, b"patched")
        files = await stage(fs)
        staged = max(files)
        data = files.pop(staged)
        await fs.session.commit_pending()
        await collect(scene, 1)
        _, old = await chunks_of(fs, patched)
        await rewrite(fs, patched)
        chunks = [old, *await chunks_of(fs, patched), *await chunks_of(fs, staged)]
        await fs.session.commit_pending()
        await collect(scene, 1)
        assert all(is_stored(scene, chunk) for chunk in chunks)
        for name in (b"patched", data[:6].hex().encode()):
            await fs.unlink(ROOT_INO, name)
            async with open_registry(scene.operator) as volumes:
                await purge(volumes, await volumes.find("v"), name)
        await collect(scene)
        assert not any(is_stored(scene, chunk) for chunk in chunks)
        for machine in scene.world.machines:
            assert not has_bytes(machine.disks[METADATA], data[8000:8040])
        await check(scene, fs, files)

    play(story)
