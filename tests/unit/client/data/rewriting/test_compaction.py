"""How much compaction writes, and how many extents a small write reads.

Compaction joins the small extents of a fragmented file, one *window* of 4 MiB (`items.MAX_EXTENT`)
at a time. A window with many extents is *crowded*. The compactor waits for a pause in the writes to
the file (`FILE_IDLE`) and in the session's changes (`SESSION_IDLE`), but no longer than the
matching `_TIMEOUT`. Inode 1 is the root directory.
"""

import random

import pytest
import trio

from dfs.client.data import contents, files, stray_extents
from dfs.client.data.contents import (
    crowded_windows,
    find_extents,
    find_overwritten,
    overlapping,
    scan_extents,
)
from dfs.client.data.rewriting import compaction, moving
from dfs.volume import extents, items
from tests.support.plugins.pinned import violates
from tests.unit.client.support import filesystem, new_leader, read_file

PAGE = 4096


@pytest.fixture(autouse=True)
def no_draining(monkeypatch):
    """Draining would join the inline extents before their windows are crowded."""
    monkeypatch.setattr(stray_extents, "LIMIT", 1 << 40)
    monkeypatch.setattr(stray_extents, "CEILING", 1 << 40)


@pytest.mark.full
@pytest.mark.parametrize(("share", "limit"), [(1, 2.5), (contents.INLINE_SHARE, 1.0)])
async def test_small_appends_are_not_written_again_and_again(monkeypatch, share, limit):
    monkeypatch.setattr(contents, "INLINE_SHARE", share)
    monkeypatch.setattr(
        compaction, "SESSION_IDLE_TIMEOUT", 0.3
    )  # often, although the writes never pause
    leader = new_leader()
    async with filesystem(leader) as fs:
        data = random.Random(1).randbytes(700 * PAGE)
        attr, fh = await fs.create(1, b"log", 0o644)
        for at in range(0, len(data), PAGE):
            await fs.write(fh, at, data[at : at + PAGE])
            await fs.fsync(fh)
            await trio.sleep(0.01)
        await trio.sleep(5)
        assert fs.files.statistics()["compacted"] > 400
        written = sum(len(chunk) for chunk in leader.chunks.stored.values())
        assert written < limit * len(data)
        _, seen = await fs.session.read(lambda t: find_overwritten(t, attr.ino, [(0, len(data))]))
        assert seen < 2 * contents.FRAGMENTED * 2
        assert await read_file(fs, attr.ino) == data
        await fs.release(fh)


@pytest.mark.full
async def test_a_compaction_that_joins_everything_is_detected(monkeypatch):
    monkeypatch.setattr(compaction, "LARGE", 1 << 40)
    with violates("assert written < limit * len(data)"):
        await test_small_appends_are_not_written_again_and_again(monkeypatch, 1, 2.5)


@pytest.mark.full
async def test_the_extents_of_a_range_are_found_among_many():
    leader = new_leader()
    rng = random.Random(2)
    async with filesystem(leader) as fs:
        attr = await fs.mknod(1, b"a", 0o100644)
        at, placed = 0, []
        while len(placed) < 200:
            at += rng.choice([0, 0, 1, 5000])
            length = rng.choice([1, 100, PAGE])
            placed.append(extents.inline(at, bytes(length)))
            at += length
        big = extents.in_chunk(at, items.MAX_EXTENT, b"c" * 32, 0, items.MAX_EXTENT)
        placed.append(big)
        await fs.session.transact(lambda t: t.extend([e.put(attr.ino) for e in placed]))
        txn = fs.session.view.begin()
        for _ in range(500):
            start = rng.randrange(big.end + 10)
            end = start + rng.choice([1, PAGE, 100_000])
            found, seen = find_overwritten(txn, attr.ino, [(start, end)])
            assert overlapping(found, start, end) == overlapping(placed, start, end)
            assert len(found) <= len(overlapping(placed, start, end)) + 1
            looked = scan_extents(txn, attr.ino, start, end)
            short = sum(e.data is None or e.length < contents.MAX_CHUNK_ITEM - 8 for e in looked)
            assert seen == short - (-(len(looked) - short) // contents.INLINE_SHARE)
            found = find_extents(txn, attr.ino, start, end)
            assert overlapping(found, start, end) == overlapping(placed, start, end)
            assert len(found) <= len(overlapping(placed, start, end)) + 1
            edges = sorted(rng.sample(range(big.end + 10), 2 * rng.randrange(1, 60)))
            ranges = list(zip(edges[::2], edges[1::2], strict=True))
            found, _ = find_overwritten(txn, attr.ino, ranges)
            assert found == sorted(set(found))
            wanted = {e for low, high in ranges for e in overlapping(placed, low, high)}
            assert set(found) >= wanted
            assert len(found) <= len(wanted) + len(ranges)


@pytest.mark.full
async def test_compaction_only_briefly_delays_a_writer_that_syncs_constantly():
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, delegate=True) as fs:
        while not fs.session.rights().writable:
            await fs.mkdir(1, b"%d" % trio.current_time(), 0o755)
            await trio.sleep(1)
        data = random.Random(3).randbytes(1000 * PAGE)
        attr, fh = await fs.create(1, b"log", 0o644)
        began = first = trio.current_time()
        for at in range(0, len(data), PAGE):
            await fs.write(fh, at, data[at : at + PAGE])
            await fs.fsync(fh)
            await trio.sleep(0.01)
            if fs.files.statistics()["compacted"] and first == began:
                first = trio.current_time()
        crowded_at = began + 0.01 * 2 * contents.FRAGMENTED * contents.INLINE_SHARE
        assert first > crowded_at + compaction.SESSION_IDLE_TIMEOUT
        await trio.sleep(compaction.SESSION_IDLE_TIMEOUT + 1)
        assert await read_file(fs, attr.ino) == data
        await fs.release(fh)


@pytest.mark.full
async def test_files_that_are_written_together_are_compacted_one_after_the_other(monkeypatch):
    rewrite, running, most, done = moving.ExtentMover.join, 0, 0, set()

    async def watched(self, ino, *args):
        nonlocal running, most
        running += 1
        most = max(most, running)
        await trio.sleep(0.2)
        done.add(ino)
        running -= 1
        return await rewrite(self, ino, *args)

    monkeypatch.setattr(moving.ExtentMover, "join", watched)
    leader = new_leader()
    async with filesystem(leader) as fs:
        made = [await fs.create(1, b"%d" % n, 0o644) for n in range(4)]
        data = random.Random(5).randbytes(1000 * PAGE)
        for at in range(0, len(data), PAGE):
            for _, fh in made:
                await fs.write(fh, at, data[at : at + PAGE])
                await fs.fsync(fh)
        await trio.sleep(10)
        assert (len(done), most) == (4, 1)
        for _, fh in made:
            await fs.release(fh)


async def write_scattered(fs, seconds, low, high):
    """Write pages of a file for a while; returns it, its content, and when it was compacted."""
    rng = random.Random(4)
    attr, fh = await fs.create(1, b"a", 0o644)
    content = bytearray(rng.randbytes(high))
    for at in range(0, high, items.MAX_EXTENT):
        await fs.write(fh, at, bytes(content[at : at + items.MAX_EXTENT]))
    await fs.fsync(fh)
    began = trio.current_time()
    compacted_at = None
    while trio.current_time() < began + seconds:
        at = rng.randrange(low, high) // PAGE * PAGE
        content[at : at + PAGE] = page = rng.randbytes(PAGE)
        await fs.write(fh, at, page)
        await trio.sleep(0.004)
        if compacted_at is None and fs.files.statistics()["compacted"]:
            compacted_at = trio.current_time() - began
    return attr, fh, content, compacted_at


@pytest.mark.full
async def test_scattered_writes_are_compacted_after_they_end():
    async with filesystem(new_leader()) as fs:
        size = 2 * items.MAX_EXTENT
        attr, fh, content, at = await write_scattered(fs, compaction.FILE_IDLE_TIMEOUT - 2, 0, size)
        assert at is None
        assert len(await fs.session.read(lambda t: scan_extents(t, attr.ino, 0, size))) > 1000
        await trio.sleep(compaction.FILE_IDLE + 3)
        assert len(await fs.session.read(lambda t: scan_extents(t, attr.ino, 0, size))) < 10
        assert await read_file(fs, attr.ino) == content
        await fs.release(fh)


@pytest.mark.full
async def test_a_continuously_written_file_is_compacted_meanwhile():
    async with filesystem(new_leader()) as fs:
        size = 2 * items.MAX_EXTENT
        attr, fh, content, at = await write_scattered(fs, compaction.FILE_IDLE_TIMEOUT + 4, 0, size)
        assert at is not None
        assert compaction.FILE_IDLE_TIMEOUT < at < compaction.FILE_IDLE_TIMEOUT + 4
        assert await read_file(fs, attr.ino) == content
        await fs.release(fh)


class AtOnce(compaction.Compactor):
    async def _wait_file_idle(self, file):
        """A mutant that does not wait for the writer to pause."""


class MuchLater(compaction.Compactor):
    async def _wait_file_idle(self, file):
        await trio.sleep(60)


@pytest.mark.full
@pytest.mark.parametrize(
    ("mutant", "test", "violation"),
    [
        (
            AtOnce,
            test_scattered_writes_are_compacted_after_they_end,
            "assert at is None",
        ),
        (
            MuchLater,
            test_a_continuously_written_file_is_compacted_meanwhile,
            "assert at is not None",
        ),
    ],
)
async def test_mutants_of_the_compaction_timing_are_detected(monkeypatch, mutant, test, violation):
    monkeypatch.setattr(files, "Compactor", mutant)
    with violates(violation):
        await test()


@pytest.mark.full
async def test_a_range_that_becomes_crowded_while_another_waits_is_compacted_too():
    async with filesystem(new_leader()) as fs:
        size = 12 * items.MAX_EXTENT
        attr, fh, content, at = await write_scattered(fs, 3, size - items.MAX_EXTENT, size)
        for page in range(0, items.MAX_EXTENT, 2 * PAGE):
            content[page : page + PAGE] = bytes(PAGE)
            await fs.write(fh, page, bytes(PAGE))
        assert at is None
        await trio.sleep(compaction.FILE_IDLE + 4)
        assert len(await fs.session.read(lambda t: scan_extents(t, attr.ino, 0, size))) < 20
        assert await read_file(fs, attr.ino) == content
        await fs.release(fh)


@pytest.mark.full
async def test_compaction_only_briefly_delays_other_changes(monkeypatch):
    """Files are made all the while, without a sync: a window is compacted every few seconds."""
    monkeypatch.setattr(extents, "MAX_PATCHED", 0)
    async with filesystem(new_leader()) as fs:
        size = 8 * items.MAX_EXTENT
        attr, fh, content, _ = await write_scattered(fs, 3, 0, size)
        began, joined = trio.current_time() + compaction.FILE_IDLE, []
        while trio.current_time() < began + 3 * compaction.SESSION_IDLE_TIMEOUT:
            await fs.mkdir(1, b"%d" % len(joined), 0o755)
            await trio.sleep(compaction.SESSION_IDLE / 4)
            joined.append(fs.files.statistics()["compacted"])
        await trio.sleep(8)
        assert 0 < joined[-1] < 0.7 * fs.files.statistics()["compacted"]
        assert len(await fs.session.read(lambda t: scan_extents(t, attr.ino, 0, size))) < 40
        assert await read_file(fs, attr.ino) == content
        await fs.release(fh)


async def test_windows_with_many_extents_are_named():
    rng, size = random.Random(5), items.MAX_EXTENT
    async with filesystem(new_leader()) as fs:
        attr = await fs.mknod(1, b"a", 0o100644)
        placed = [extents.inline(0, b"z")]
        for _ in range(600):
            at = placed[-1].end + rng.choice([0, 5, 9000, 300_000])
            if rng.random() < 0.02:
                at += 3 * size
            placed.append(extents.inline(at, b"x" * rng.choice([1, 50])))
        await fs.session.transact(lambda t: t.extend([e.put(attr.ino) for e in placed]))
        last = placed[-1].offset // size
        counts = [sum(e.offset // size == w for e in placed) for w in range(last + 1)]
        for removed in range(2):
            txn = fs.session.view.begin()
            for many in range(1, max(counts) + 2):
                low, high = sorted(rng.choices(range(last + 2), k=2))
                named = crowded_windows(txn, attr.ino, low * size, high * size, many)
                wanted = [w for w in range(low, min(high, last + 1)) if counts[w] >= many]
                assert named == wanted
            if not removed:  # those that are gone still count, and no others
                gone = [e for e in placed if e.offset // size == last // 2]

                def remove(txn, ino=attr.ino, gone=gone):
                    for e in gone:
                        txn.delete(e.put(ino)[1])

                await fs.session.transact(remove)
