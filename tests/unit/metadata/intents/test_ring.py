"""The ring keeps acknowledged intents in bounded space, and tells damage from torn writes."""

import contextlib
from pathlib import Path
from random import Random

import pytest
import trio

from dfs.base.buffers import PAGE
from dfs.disk.real import RealDisk
from dfs.errors import Busy, DiskFull, StoreFailed
from dfs.metadata.intents import format as frames
from dfs.metadata.intents.ring import MADE, RING, IntentRing
from dfs.metadata.leader.commit.replay import Intent
from dfs.rpc.mapkeeper import await_reply
from dfs.testing.simulator.disk import SimDisk

DATA = Path(__file__).parents[3] / "data"
A, B, SALT = b"a" * 16, b"b" * 16, b"salt of the ring"
SIZE = 64 * PAGE


def intent(number, size=10):
    return Intent(1, 5, number - 1, number, bytes([number % 256]) * size)


def held(ring):
    return {volume: ring.held(volume) for volume, _ in ring.intents}


@contextlib.asynccontextmanager
async def running(ring):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ring.run)
        await trio.testing.wait_all_tasks_blocked()
        yield ring
        nursery.cancel_scope.cancel()


def new_disk(seed=0, *, quick=True, **options):
    disk = SimDisk(Random(seed), **options)
    disk.quick = quick
    return disk


async def three_frames(disk, size=SIZE):
    """Three frames after the ring's initial empty one; the first is no longer needed."""
    async with running(IntentRing.make(disk, size, SALT)) as ring:
        await await_reply(ring.append(A, intent(1)))
        await await_reply(ring.append(B, intent(7, 5000)))
        ring.forget(A, 1, lambda _: True)
        await await_reply(ring.append(A, intent(2)))


async def test_the_ring_format_is_unchanged():
    disk = new_disk()
    await three_frames(disk, 16 * PAGE)
    golden = (DATA / "intents-1.bin").read_bytes()
    made = frames.made(16 * PAGE, SALT)
    assert disk.open(MADE).pread(100, 0) + disk.open(RING).pread(SIZE, 0) == golden
    disk = new_disk()
    disk.write_atomic(MADE, golden[: len(made)])
    disk.write_atomic(RING, golden[len(made) :])
    assert held(IntentRing.open(disk)) == {A: [intent(2)], B: [intent(7, 5000)]}


@pytest.mark.realtime
async def test_the_ring_works_on_a_real_disk(tmp_path):
    disk = RealDisk(tmp_path)
    assert IntentRing.open(disk) is None
    await three_frames(disk)
    assert held(IntentRing.open(disk)) == {A: [intent(2)], B: [intent(7, 5000)]}
    disk.close()


@pytest.mark.full
@pytest.mark.parametrize("seed", range(30))
async def test_acknowledged_intents_survive_power_cuts_and_failed_syncs(seed):
    random, disk = Random(seed), new_disk(seed, quick=seed % 2 == 0)
    ring, acked, number = IntentRing.make(disk, SIZE, SALT), {A: set(), B: set()}, 0

    async def log(volume):
        nonlocal number
        while True:
            number += 1
            mine = intent(number, random.choice([10, 10, 5000, 30000]))
            with contextlib.suppress(Busy):
                await await_reply(ring.append(volume, mine))
                if mine in ring.held(volume):
                    acked[volume].add(mine)
            if random.random() < (0.3 if volume == A else 0.01):
                acked[volume].clear()
                ring.forget(volume, 1, lambda _: True)
            await trio.sleep(random.uniform(0, 0.002 if volume == A else 0.05))

    for _ in range(6):
        if random.random() < 0.3:
            disk.fail_sync = disk.syncs + random.randint(1, 100)
        with contextlib.suppress(ExceptionGroup), trio.move_on_after(random.uniform(0, 0.4)):
            async with running(ring), trio.open_nursery() as nursery:
                for volume in (A, A, B):
                    nursery.start_soon(log, volume)
        disk.heal()
        random.choice([disk.crash, disk.kill])()
        ring = IntentRing.open(disk)
        for volume, its in acked.items():
            assert its <= set(held(ring).get(volume, ()))
            ring.forget(volume, 1, lambda old, its=its: old not in its)
    assert number > SIZE // PAGE
    assert disk.open(RING).size() == SIZE


async def test_an_intent_that_is_never_released_blocks_no_other_volume():
    disk = new_disk()
    async with running(IntentRing.make(disk, SIZE, SALT)) as ring:
        ring.append(B, intent(1))
        for number in range(1, 500):
            ring.forget(A, 1, lambda _: True)
            assert ring.append(A, intent(number, 5000)) == ((), b"")  # at once
    disk.crash()
    assert held(IntentRing.open(disk))[B] == [intent(1)]


async def test_held_intents_never_exceed_the_capacity():
    async with running(IntentRing.make(new_disk(), SIZE, SALT)) as ring:
        ring.append(A, intent(1, SIZE // 5))
        with pytest.raises(Busy, match="no journal has"):
            ring.append(B, intent(1, SIZE // 5))
        ring.forget(A, 1, lambda _: True)
        ring.append(B, intent(1, SIZE // 5))
        assert list(ring.intents) == [(B, 1)]


async def test_intents_that_arrive_during_a_slow_sync_share_a_frame():
    async with running(IntentRing.make(new_disk(quick=False), SIZE, SALT)) as ring:
        before = ring.frames
        for later in [ring.append(A, intent(number)) for number in range(1, 9)]:
            await await_reply(later)
        assert ring.frames == before + 2


async def test_several_holders_share_a_frame_on_a_fast_disk_and_get_no_reply_before_it():
    disk, replies = new_disk(), []
    async with running(IntentRing.make(disk, SIZE, SALT)) as ring:
        await await_reply(ring.append(A, intent(1)))
        await await_reply(ring.append(B, intent(1)))
        before = ring.frames
        for volume in (A, B, b"c" * 16):
            ring.append(volume, intent(2)).bind(lambda _: replies.append(ring.frames))
        await trio.sleep(1)
        assert replies == [before + 1] * 3
    assert len(held(IntentRing.open(disk))) == 3


async def test_damage_matters_only_in_frames_that_are_needed():
    disk = new_disk()
    await three_frames(disk)
    for page in (0, 1, 9):
        disk.flip(RING, page * PAGE + 50)
    assert len(held(IntentRing.open(disk))) == 2
    disk.flip(RING, 3 * PAGE + 50)
    with pytest.raises(
        StoreFailed, match=rf"{RING} at offset {2 * PAGE}.*damaged.*replace the node"
    ):
        IntentRing.open(disk)


async def test_the_last_frame_is_known_to_be_damaged_once_it_is_marked():
    disk = new_disk()
    async with running(IntentRing.make(disk, SIZE, SALT)) as ring:
        ring.append(A, intent(1))
        ring.mark()
        await trio.sleep(1)
    disk.flip(RING, PAGE + 50)
    with pytest.raises(StoreFailed, match="damaged"):
        IntentRing.open(disk)


@pytest.mark.parametrize(
    ("harm", "message"),
    [
        (lambda disk: disk.unlink(RING), "is gone"),
        (lambda disk: disk.open(RING).truncate(PAGE), "of its"),
        (lambda disk: disk.open(RING).punch(0, SIZE), "holds no frame"),
        (lambda disk: disk.flip(MADE, 8), "format"),
    ],
)
async def test_a_lost_ring_is_not_recreated(harm, message):
    disk = new_disk()
    await three_frames(disk)
    harm(disk)
    with pytest.raises(StoreFailed, match=message):
        IntentRing.open(disk)


async def test_client_data_cannot_pose_as_a_frame():
    disk, at = new_disk(), 2 * PAGE + SIZE
    _, forged = frames.encode(b"not the real one", [(B, *intent(9))], at, 0, at, SIZE)
    _, head = frames.encode(SALT, [(A, *intent(1, 2 * PAGE))], PAGE, 0, PAGE, SIZE)
    padding = bytes(PAGE - (len(head) - 2 * PAGE))
    async with running(IntentRing.make(disk, SIZE, SALT)) as ring:
        ring.append(A, intent(1)._replace(effects=(padding + forged).ljust(2 * PAGE)))
    assert disk.open(RING).pread(len(forged), 2 * PAGE) == forged
    assert list(held(IntentRing.open(disk))) == [A]


def test_a_full_disk_is_left_unchanged():
    disk = new_disk(capacity=SIZE // 2)
    with pytest.raises(DiskFull):
        IntentRing.make(disk, SIZE, SALT)
    assert disk.listdir() == []
