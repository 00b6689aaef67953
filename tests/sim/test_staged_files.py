"""Files above the inline limit are copied without a wait for each, and a crash leaves a prefix."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.writing import spill
from dfs.client.data.writing.uploads import ChunkUploader
from dfs.client.fsck import fsck
from dfs.client.paths import list_directory
from dfs.client.session.commit.write_lease import MAX_STAGED_FILE
from dfs.cluster.map import METADATA
from dfs.errors import FsError
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import lease, two_directories
from tests.sim.oplock_stories import sharing
from tests.sim.staged_files import KIB, chunks_of, extract_many, get_lease, stage
from tests.sim.surviving_mounts import surviving
from tests.support.plugins.pinned import expect_violation
from tests.unit.client.support import read_file

SIZES = (100, 16 * KIB, 17 * KIB, 17 * KIB, 40 * KIB, 150 * KIB)


async def require_own_chunks(fs, files):
    await fs.session.refresh(*files)
    chunks = []
    for ino, data in files.items():
        assert await read_file(fs, ino) == data
        chunks += await chunks_of(fs, ino)
    assert len(set(chunks) - {None}) == len(chunks) == len(files)


def block_chunkservers(world):
    for machine in world.machines:
        world.network.block("writer", f"c{machine.number}")


@contextlib.asynccontextmanager
async def writing(mode="rw", **network):
    async with make_whole_cluster(Random(1), **network) as world:
        await world.create_volume("v")
        async with world.filesystem(world.connect("writer"), "v", mode=mode) as fs:
            await get_lease(fs)
            yield world, fs
            world.network.heal()
        assert (await fsck(world.connect("judge"), "v")).problems == []


def reader(world):
    return world.filesystem(world.connect("reader"), "v", mode="ro")


@pytest.mark.parametrize(
    ("mode", "size"),
    [
        ("rw", 17 * KIB),
        ("rwx", 100 * KIB),
        ("rw", MAX_STAGED_FILE),
    ],
)
async def test_files_share_round_trips_but_no_chunks_and_stay_out_of_the_journal(mode, size):
    async with writing(mode, delay=(0.01, 0.01)) as (world, fs):
        began = trio.current_time()
        files = await extract_many(fs, 1, size)
        for_one = trio.current_time() - began
        files |= await extract_many(fs, 30, size)
        assert trio.current_time() - began < 15 * for_one
        await fs.session.commit_pending()
        assert all(n.journals.statistics()["bytes"] < 17 * KIB for n in world.nodes(METADATA))
        async with reader(world) as other:
            await require_own_chunks(other, files)


@pytest.mark.parametrize("is_shared", [False, True])
async def test_another_mount_finds_chunks_when_it_recalls_staged_files(is_shared):
    async with sharing() as (_, directory, _, holder, other):
        if not is_shared:
            directory = (await holder.mkdir(ROOT_INO, b"own", 0o755)).ino
            await lease(holder, directory)
        files = await stage(holder, directory)
        await other.setattr(directory, mode=0o700)
        await require_own_chunks(other, files)


async def test_files_that_change_during_their_upload_keep_the_change():
    async with writing(delay=(0.01, 0.01)) as (world, fs):
        await stage(fs)
        files = await extract_many(fs, 2, 40 * KIB)
        cut, patched = files
        with trio.fail_after(5):
            await fs.files.uploads.wait_running()
        await fs.setattr(cut, size=30 * KIB)
        handle = await fs.open(patched, writable=True)
        await fs.write(handle, 0, b"new")
        await fs.release(handle)
        await fs.session.commit_pending()
        expected = {cut: files[cut][: 30 * KIB], patched: b"new" + files[patched][3:]}
        async with reader(world) as other:
            await require_own_chunks(other, expected)


async def test_without_chunkservers_staged_files_are_committed_and_the_next_one_fails():
    async with writing() as (world, fs):
        files = await stage(fs)
        block_chunkservers(world)
        with trio.fail_after(spill.TIMEOUT + 1):
            await fs.session.commit_pending()
        async with reader(world) as other:
            assert {ino: await read_file(other, ino) for ino in files} == files
        await get_lease(fs)
        with pytest.raises(FsError):
            await extract_many(fs, 1)


@pytest.mark.parametrize("rate", [60_000, 1_000_000])
async def test_a_slow_link_puts_no_file_into_the_journal(rate):
    async with writing() as (world, fs):
        world.network.add_link(rate, ["writer"])
        files = await extract_many(fs, 150)
        await fs.session.commit_pending()
        assert all(n.journals.statistics()["bytes"] < 150 * 600 for n in world.nodes(METADATA))
        assert all([await chunks_of(fs, ino) != [None, None] for ino in files])


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_staged_files_survive_the_death_of_the_mount_process(is_replaced):
    async with (
        two_directories() as (world, directory, _, other, _),
        surviving(world, "mount") as (mount,),
    ):
        await lease(mount.fs, directory)
        files = await stage(mount.fs, directory)
        for machine in world.machines:
            world.network.block("mount+", f"m{machine.number}")
        if is_replaced:
            await trio.sleep(0.5)
            assert None not in await chunks_of(mount.fs, max(files))
        mount.kill()
        await mount.start()
        await mount.restore()
        await other.setattr(directory, mode=0o700)
        assert {ino: await read_file(other, ino) for ino in files} == files
        assert (await fsck(world.connect("judge"), "v")).problems == []


class Copy:
    """Copies files like tar and rsync, and records the directory after each call."""

    def __init__(self, random):
        self.random = random
        self.states = [{}]  # name -> (content, whether its time is set)
        self.synced = 0  # the index of the last state that must survive

    def expect(self, changes):
        state = self.states[-1] | changes
        self.states.append({name: file for name, file in state.items() if file is not None})

    async def run(self, fs):
        random = self.random
        for number in range(40):
            name = b"%d" % number
            data = random.randbytes(random.choice(SIZES))
            self.expect({name: (b"", False)})
            attr, handle = await fs.create(ROOT_INO, name, 0o600)
            self.expect({name: (data, False)})
            await fs.write(handle, 0, data)
            if random.random() < 0.5:
                await fs.flush(handle)
            await trio.sleep(random.uniform(0, 0.01))
            if random.random() < 0.4:
                data = b"new" + data[3:]
                self.expect({name: (data, False)})
                await fs.write(handle, 0, b"new")
            self.expect({name: (data, True)})
            await fs.setattr(attr.ino, mtime=1)
            if random.random() < 0.1:
                await fs.fsync(handle)
                self.synced = len(self.states) - 1
            await fs.release(handle)
            if random.random() < 0.5:
                final = b"final%d" % random.randrange(5)
                self.expect({name: None, final: (data, True)})
                await fs.rename(ROOT_INO, name, ROOT_INO, final)


async def disturb(world, random):
    await trio.sleep(random.uniform(0.02, 0.2))
    fault = random.choice(["none", "none", "chunkservers", "machine", "partition"])
    if fault == "chunkservers":
        block_chunkservers(world)
    elif fault == "machine":
        random.choice(world.machines).crash()
    elif fault == "partition":  # The writer loses its lease, and reintegrates its changes.
        world.network.isolate("writer")
        await trio.sleep(20)
        world.network.heal()
    await trio.sleep(random.uniform(0, 0.1 if fault == "none" else 6))


async def copy_and_crash(seed):
    random = Random(seed)
    copy = Copy(Random(seed))
    async with make_whole_cluster(Random(seed), delay=(0.0005, 0.005)) as world:
        await world.create_volume("v")
        mode = random.choice(["rw", "rwx"])

        async def write(task_status):
            async with world.filesystem(world.connect("writer"), "v", mode=mode) as fs:
                await get_lease(fs)
                task_status.started()
                with contextlib.suppress(FsError):  # The copy ends at its first error.
                    await copy.run(fs)
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            await nursery.start(write)
            await disturb(world, random)
            world.network.isolate("writer")
            for machine in world.machines:
                machine.crash()
            nursery.cancel_scope.cancel()
        for machine in world.machines:
            await machine.start()
        await trio.sleep(20)
        async with reader(world) as fs:
            found = {}
            for name, attr in [entry async for entry in list_directory(fs, ROOT_INO)]:
                try:
                    found[name] = await read_file(fs, attr.ino), attr.mtime == 1
                except FsError:
                    return [f"{name} is unreadable"]
        if found not in copy.states[copy.synced :]:
            return ["the volume is no prefix of the calls that includes the synced ones"]
        return (await fsck(world.connect("judge"), "v")).problems


def trial(seed):
    return run_seeded(copy_and_crash, seed, seed=seed)


@pytest.mark.parametrize("seed", range(1, 25))
def test_a_power_cut_leaves_a_prefix_of_a_copy(seed):
    assert trial(seed) == []


@pytest.mark.mutant
def test_a_batch_that_does_not_wait_for_its_chunks_is_detected(monkeypatch):
    real = ChunkUploader.put

    async def put(self, prepared, *, durable):
        if len(self) == 1 and len(prepared.pieces) == 1:  # It is not staged.
            return await real(self, prepared, durable=durable)
        return 0

    monkeypatch.setattr(ChunkUploader, "put", put)
    expect_violation(trial, 1, "is unreadable")


@pytest.mark.mutant
def test_a_chunk_that_replaces_newer_data_is_detected(monkeypatch):
    monkeypatch.setattr(spill, "_unchanged", lambda _txn, run: [run])
    expect_violation(trial, 5, "no prefix", seeds=range(60))
