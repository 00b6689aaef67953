"""Predicting which writes a sync will follow, and starting their commit early."""

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.openfile import OpenFile
from dfs.client.data.writing.sync_prediction import MIN_STREAK, SyncPredictor
from tests.unit.client.session.lease_holders import delegating, holder


def interval(predictor, file, writes):
    """Some writes and a sync: at which of the writes it was expected."""
    expected = []
    for number in range(1, writes + 1):
        predictor.wrote(file)
        if predictor.due:
            expected.append(number)
            predictor.due.clear()
    predictor.synced(file)
    return expected


def test_a_sync_interval_seen_twice_is_predicted():
    predictor, file = SyncPredictor(), OpenFile(1)
    predictor.opened(file)
    assert [interval(predictor, file, n) for n in (2, 2, 2, 2)] == [[], [], [2], [2]]
    assert interval(predictor, file, 3) == [2]  # wrongly, once
    assert [interval(predictor, file, n) for n in (2, 3, 2)] == [[], [], []]
    predictor.synced(file)  # nothing was written: that says nothing
    assert file.previous_writes == 2


def test_new_files_inherit_the_prediction_of_the_previous_file():
    predictor = SyncPredictor()
    for number in range(MIN_STREAK):
        file = OpenFile(number)
        predictor.opened(file)
        assert interval(predictor, file, 1) == []
        predictor.closed(file)
    file = OpenFile(100)
    predictor.opened(file)
    assert interval(predictor, file, 1) == [1]
    assert interval(predictor, file, 1) == [1]
    unsynced = OpenFile(101)
    predictor.opened(unsynced)
    predictor.wrote(unsynced)
    predictor.closed(unsynced)
    predictor.due.clear()
    file = OpenFile(102)
    predictor.opened(file)
    assert interval(predictor, file, 1) == []


def test_new_files_may_have_two_intervals_in_common():
    predictor = SyncPredictor()
    seen = []
    for number in range(MIN_STREAK + 2):
        file = OpenFile(number)
        predictor.opened(file)
        seen.append((interval(predictor, file, 8), interval(predictor, file, 1)))
        predictor.closed(file)
    assert seen == [([], [])] * MIN_STREAK + [([8], [1])] * 2
    file = OpenFile(100)
    predictor.opened(file)
    interval(predictor, file, 8)
    predictor.wrote(file)
    predictor.closed(file)  # this one did not sync again
    predictor.due.clear()
    file = OpenFile(101)
    predictor.opened(file)
    assert (interval(predictor, file, 8), interval(predictor, file, 1)) == ([8], [])


async def test_the_commit_is_on_its_way_before_the_sync():
    leader = delegating()
    async with holder(leader) as fs:
        _, fh = await fs.create(ROOT_INO, b"log", 0o644)
        await fs.session.commit_pending()
        leader.latency = 0.1
        times = []
        for at in range(5):
            await fs.write(fh, at, b"x")
            fs.files.writeback.start_predicted_commits()
            await trio.sleep(0.05)  # the program is on its way to call fsync
            began = trio.current_time()
            await fs.fsync(fh)
            times.append(round(trio.current_time() - began, 3))
        assert times == [0.1, 0.1, 0.05, 0.05, 0.05]
        commits = fs.session.statistics()["commits"]
        await fs.write(fh, 5, b"x")
        fs.files.writeback.start_predicted_commits()
        await trio.sleep(1)  # this one is not synced: it was committed all the same, and once
        assert fs.session.statistics()["commits"] == commits + 1
        assert fs.session.statistics()["pending"] == 0
        await fs.release(fh)


async def test_a_sync_that_comes_early_waits_for_the_same_commit():
    leader = delegating()
    async with holder(leader) as fs:
        _, fh = await fs.create(ROOT_INO, b"log", 0o644)
        for at in range(2):
            await fs.write(fh, at, b"x")
            await fs.fsync(fh)
        leader.latency = 0.1
        commits = fs.session.statistics()["commits"]
        await fs.write(fh, 2, b"x")
        fs.files.writeback.start_predicted_commits()
        await fs.fsync(fh)
        assert fs.session.statistics()["commits"] == commits + 1
        await fs.release(fh)


async def test_a_sync_behind_a_kernel_that_keeps_writes_back_is_one_commit():
    """The kernel sends the data, the times and then the sync."""
    leader = delegating()
    async with holder(leader, kernel_times=True) as fs:
        attr, fh = await fs.create(ROOT_INO, b"log", 0o644)
        await fs.session.commit_pending()
        leader.latency = 0.1
        commits, times = [], []
        for at in range(6):
            before = fs.session.statistics()["commits"]
            await fs.write(fh, at, b"x")
            fs.files.writeback.start_predicted_commits()
            await trio.sleep(0.01)
            now = fs.session.cluster.clock.time_ns()
            await fs.setattr(attr.ino, mtime=now, ctime=now)
            fs.files.writeback.start_predicted_commits()
            await trio.sleep(0.04)
            began = trio.current_time()
            await fs.fsync(fh)
            times.append(round(trio.current_time() - began, 3))
            commits.append(fs.session.statistics()["commits"] - before)
        assert commits == [1] * 6
        assert times[-3:] == [0.06] * 3  # begun when the times had come
        await fs.release(fh)
