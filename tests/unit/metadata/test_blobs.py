"""Blobs: verified both ways, durable on acknowledgement, repaired by putting them again."""

from random import Random

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dfs.base.clock import SystemClock
from dfs.base.hashing import digest
from dfs.env import Env, RequestContext
from dfs.errors import Busy, Corrupt, DiskFull, InvalidArgument
from dfs.metadata import blobs as module
from dfs.metadata.blobs import PREFIX, REPLY, BlobService
from dfs.metadata.digests import BLOBS, PartitionDigests, partition_of_row, recompute
from dfs.metadata.store import policy
from dfs.metadata.store.engine import Store
from dfs.metadata.store.options import LsmOptions
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.processes import SimProcesses

CONTEXT = RequestContext("test", 0, 0.0, 0)


def make_env(seed=1):
    random = Random(seed)
    return Env(SystemClock(), SimDisk(random), None, SimProcesses(random), random)


async def call(blobs, method, args, data=b""):
    reply = blobs.handlers()[method](CONTEXT, args, memoryview(data))
    result, out = reply if isinstance(reply, tuple) else await reply
    return result, b"".join(out)


async def put(blobs, *values):
    pairs = tuple((digest(v), len(v)) for v in values)
    return await call(blobs, "blob.put", (pairs,), b"".join(values))


async def test_put_get_has():
    blobs = BlobService(await Store.open(make_env()))
    a, b, c = b"first", b"", b"x" * 100_000
    assert await put(blobs, a, b, c) == ((3,), b"")
    absent = digest(b"absent")
    hashes = (digest(c), absent, digest(b), digest(a))
    assert await call(blobs, "blob.get", (hashes,)) == (((100_000, -1, 0, 5),), c + a)
    assert await call(blobs, "blob.has", (hashes,)) == (((True, False, True, True),), b"")
    assert blobs.get(digest(a)) == a
    assert blobs.get(absent) is None
    assert await blobs.put([b"mine", a]) == [digest(b"mine"), digest(a)]
    assert blobs.get(digest(b"mine")) == b"mine"
    assert blobs.held == 1
    assert blobs.errors == []


@pytest.mark.parametrize("restart", [False, True])
async def test_space_returns_although_the_deletions_fill_no_memtable(monkeypatch, restart):
    monkeypatch.setattr(policy, "MUCH", 64 << 10)
    env, options = make_env(), LsmOptions(memtable_bytes=32 << 10)
    blobs = BlobService(store := await Store.open(env, options=options))
    names = await blobs.put([env.random.randbytes(8 << 10) for _ in range(40)])
    await store.compact()
    assert await blobs.discard(names, lambda: True) == 40
    if restart:
        store.close()
        blobs = BlobService(store := await Store.open(env, options=options))
    await blobs.put([b"each GC cycle writes a little"])
    with trio.move_on_after(10):
        await store.run()
    assert store.statistics()["tables"] == 0


async def test_a_bad_copy_that_was_replaced_meanwhile_is_not_removed():
    blobs = BlobService(await Store.open(make_env()))
    await blobs._store.batch([(PREFIX + digest(b"good"), b"rotten")])
    assert blobs.get(digest(b"good")) is None
    async with trio.open_nursery() as nursery:
        async with blobs._writing:
            nursery.start_soon(blobs.remove_bad)
            await wait_all_tasks_blocked()
            await blobs._write_now([(digest(b"good"), b"good")])
        assert blobs.get(digest(b"good")) == b"good"
    assert blobs.get(digest(b"good")) == b"good"


async def test_reads_that_need_no_repair_run_inline():
    blobs = BlobService(await Store.open(make_env()))
    await put(blobs, b"a")
    reply = blobs.handlers()["blob.get"](CONTEXT, ((digest(b"a"),),), memoryview(b""))
    assert isinstance(reply, tuple)


@pytest.mark.parametrize(("batch", "pieces"), [(1000, True), (1 << 20, False)])
async def test_a_put_of_many_blobs_yields_to_other_tasks(monkeypatch, batch, pieces):
    """With large pieces no other task runs, which shows that the measurement can fail."""
    monkeypatch.setattr(module, "BATCH", batch)
    blobs = BlobService(await Store.open(make_env()))
    values = [b"%03d" % n * 100 for n in range(40)]
    turns, seen = Turns(), []
    batches = blobs._store.batch

    async def noted(ops, **options):
        seen.append((turns.count, len(ops)))
        await batches(ops, **options)

    monkeypatch.setattr(blobs._store, "batch", noted)
    trio.lowlevel.add_instrument(turns)
    await trio.lowlevel.checkpoint()
    await put(blobs, *values)
    trio.lowlevel.remove_instrument(turns)
    assert sum(count for _, count in seen) == 40
    assert (len({turn for turn, _ in seen}) == 10) == pieces
    assert (seen[0][0] > 8) == pieces, "they are checked in pieces, too"
    assert all(blobs.get(digest(v)) == v for v in values)


class Turns(trio.abc.Instrument):
    """Counts the turns of tasks."""

    count = 0

    def before_task_step(self, task):
        self.count += 1


async def test_put_refuses_wrong_bytes():
    store = await Store.open(make_env())
    blobs = BlobService(store)
    good = digest(b"good")
    with pytest.raises(Corrupt, match="does not match its hash"):
        await call(blobs, "blob.put", (((good, 4), (good, 4)),), b"goodevil")
    for pairs, data in [
        (((good, 5),), b"good"),
        (((good, 4),), b"good and more"),
        (((good, -1),), b""),
        (((good[:-1], 4),), b"good"),
        ((("text", 4),), b"good"),
        (((good, None),), b"good"),
    ]:
        with pytest.raises(InvalidArgument):
            await call(blobs, "blob.put", (pairs,), data)
    assert store.scan(b"") == []


async def test_acknowledged_puts_survive_power_loss():
    for seed in range(30):
        env = make_env(seed)
        random = Random(seed)
        blobs = BlobService(await Store.open(env))
        acked = []

        async def writer(i, blobs=blobs, acked=acked, seed=seed):
            values = [b"%d %d" % (seed, n) for n in range(i, i + 3)]  # others put the same ones
            await put(blobs, *values)
            acked.extend(values)

        async def asker(i, blobs=blobs, acked=acked, seed=seed):
            value = b"%d %d" % (seed, i)
            if (await call(blobs, "blob.has", ((digest(value),),)))[0] == ((True,),):
                acked.append(value)

        with trio.move_on_after(random.random() * 0.008):
            async with trio.open_nursery() as nursery:
                for i in range(30):
                    nursery.start_soon(writer, i)
                    nursery.start_soon(asker, i)
        env.disk.crash()
        blobs = BlobService(await Store.open(env))
        assert all(blobs.get(digest(v)) == v for v in acked)


async def test_held_blobs_cost_no_write():
    store = await Store.open(make_env())
    blobs = BlobService(store)
    await put(blobs, b"a", b"b")
    before = store.statistics()
    await put(blobs, b"a", b"b")
    after = store.statistics()
    assert after["puts"] == before["puts"]
    assert after["syncs"] == before["syncs"]
    assert blobs.held == 2


async def test_wrong_stored_bytes_are_reported_removed_and_repaired():
    store = await Store.open(make_env())
    blobs = BlobService(store)
    await put(blobs, b"good", b"other")
    good = digest(b"good")
    await store.batch([(PREFIX + good, b"evil")])
    assert await call(blobs, "blob.has", ((good, digest(b"other")),)) == (((False, True),), b"")
    assert await call(blobs, "blob.get", ((good, digest(b"other")),)) == (((-1, 5),), b"other")
    assert store.get(PREFIX + good) is None
    assert len(blobs.errors) == 1
    assert good.hex()[:16] in blobs.errors[0]
    assert blobs.corrupt == 1
    await put(blobs, b"good")
    assert blobs.get(good) == b"good"


async def test_bad_copy_found_by_a_put_is_replaced():
    store = await Store.open(make_env())
    blobs = BlobService(store)
    good = digest(b"good")
    await store.batch([(PREFIX + good, b"evil")])
    await put(blobs, b"good")
    assert blobs.get(good) == b"good"
    assert blobs.corrupt == 1


async def test_damaged_table_reads_as_absent_and_is_repaired():
    env = make_env()
    store = await Store.open(env)
    blobs = BlobService(store)
    values = [b"value %d" % i * 9 for i in range(50)]
    await put(blobs, *values)
    await store.flush()
    (name,) = [n for n in env.disk.listdir("lsm") if n.endswith(".sst")]
    env.disk.flip(f"lsm/{name}", 300)
    blobs = BlobService(await Store.open(env))
    hashes = tuple(digest(v) for v in values)
    (lengths,), _ = await call(blobs, "blob.get", (hashes,))
    assert -1 in lengths
    assert blobs.errors
    await put(blobs, *values)
    (lengths,), data = await call(blobs, "blob.get", (hashes,))
    assert data == b"".join(values)


async def test_full_disk():
    env = make_env()
    blobs = BlobService(await Store.open(env))
    env.disk.full = True
    with pytest.raises(DiskFull):
        await put(blobs, b"x")
    assert blobs.get(digest(b"x")) is None


async def test_answers_are_bounded():
    blobs = BlobService(await Store.open(make_env()))
    value = bytes(1 << 20)
    (h,) = await blobs.put([value])
    with pytest.raises(InvalidArgument, match="ask for fewer"):
        await call(blobs, "blob.get", ((h,) * (REPLY // len(value) + 1),))


async def digested(env):
    store = await Store.open(env)
    digests = PartitionDigests(store)
    digests.load()
    return store, digests, BlobService(store, digests)


def drift_of(store, partition):
    steps = recompute(store, BLOBS, partition)
    while True:
        try:
            next(steps)
        except StopIteration as e:
            return e.value


def check_digests(store, digests, partitions=range(4096)):
    for partition in partitions:
        assert drift_of(store, partition) == {}
        total = sum(digests.buckets(BLOBS, partition)) % 2**256
        assert digests.total(BLOBS, partition) == total


@pytest.mark.full
async def test_digests_follow_whatever_happens_to_blobs():
    env = make_env()
    store, digests, blobs = await digested(env)
    values = [b"value %d" % i for i in range(40)]
    await put(blobs, *values, values[0])
    async with trio.open_nursery() as nursery:
        for i in range(10):
            nursery.start_soon(blobs.put, [b"more %d" % j for j in range(i, i + 5)])
    check_digests(store, digests)
    before = digests.totals(BLOBS, range(4096))
    # a bad copy is removed, another one is replaced
    for value in values[:2]:
        await store.batch([(PREFIX + digest(value), b"evil")])
    await put(blobs, values[0])
    assert digests.totals(BLOBS, range(4096)) == before
    await call(blobs, "blob.get", ((digest(values[1]),),))
    assert digests.totals(BLOBS, range(4096)) != before
    check_digests(store, digests)
    await put(blobs, values[1])
    assert digests.totals(BLOBS, range(4096)) == before
    env.disk.full = True
    with pytest.raises(DiskFull):
        await put(blobs, b"no room")
    env.disk.full = False
    assert digests.totals(BLOBS, range(4096)) == before
    check_digests(store, digests)


async def test_digests_survive_power_loss():
    used = {partition_of_row(BLOBS, PREFIX + digest(b"%d" % i)) for i in range(25)}
    for seed in range(20):
        env = make_env(seed)
        _, _, blobs = await digested(env)
        with trio.move_on_after(Random(seed).random() * 0.008):
            async with trio.open_nursery() as nursery:
                for i in range(20):
                    nursery.start_soon(blobs.put, [b"%d" % j for j in range(i, i + 3)])
        env.disk.crash()
        store, digests, _ = await digested(env)
        check_digests(store, digests, used)


async def test_blobs_of_a_peer_are_verified():
    _, digests, blobs = await digested(make_env())
    rows = [(PREFIX + digest(b"%d" % i), b"%d" % i) for i in range(3)]
    assert await blobs.merge(rows[:2]) == 2
    assert await blobs.merge(rows) == 1
    before = digests.totals(BLOBS, range(4096))
    with pytest.raises(Corrupt, match="does not match its hash"):
        await blobs.merge([(PREFIX + digest(b"new"), b"new"), (rows[0][0], b"evil")])
    assert blobs.get(digest(b"new")) is None
    assert digests.totals(BLOBS, range(4096)) == before


async def test_a_hint_that_is_added_again_outlives_the_handoff_in_progress():
    blobs, pair = BlobService(await Store.open(make_env())), (digest(b"a"), b"a")
    await blobs.hold([pair])
    delivered = blobs.hints.of(blobs.hints.partitions())
    await blobs.hold([pair])
    await blobs.release(delivered)
    assert await blobs.discard([pair[0]], lambda: True) == 0
    await blobs.release(blobs.hints.of(blobs.hints.partitions()))
    assert await blobs.discard([pair[0]], lambda: True) == 1


async def test_hints_are_durable_and_limited(monkeypatch):
    monkeypatch.setattr(module, "MAX_HINTS", 1)
    env = make_env()
    await BlobService(await Store.open(env)).hold([(digest(b"a"), b"a")])
    env.disk.crash()
    store = await Store.open(env)
    assert store.scan(b"o") == [(b"o" + digest(b"a"), b"\x01")]
    blobs = BlobService(store)
    blobs.hints.load()
    with pytest.raises(Busy, match="bring those nodes back"):
        await blobs.hold([(digest(b"b"), b"b")])


async def test_the_newest_errors_are_kept_up_to_the_limit():
    store = await Store.open(make_env())
    blobs = BlobService(store)
    hashes = tuple(digest(b"%d" % n) for n in range(module.MAX_ERRORS + 5))
    await store.batch([(PREFIX + name, b"wrong") for name in hashes])
    await call(blobs, "blob.get", (hashes,))
    assert len(blobs.errors) == module.MAX_ERRORS
    assert hashes[-1].hex()[:16] in blobs.errors[-1]


async def test_a_put_survives_a_deletion_that_waits_for_the_store(monkeypatch):
    store = await Store.open(make_env())
    blobs = BlobService(store)
    (name,) = await blobs.put([b"needed again"])
    batch = store.batch

    async def after_a_flush(ops, **options):
        await trio.sleep(1)
        await batch(ops, **options)

    monkeypatch.setattr(store, "batch", after_a_flush)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(blobs.collect, [name], 5)
        await wait_all_tasks_blocked()
        await blobs.put([b"needed again"])
    assert blobs.get(name) == b"needed again"
