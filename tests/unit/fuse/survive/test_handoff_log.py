"""The log that a mount process leaves to its successor.

The log lives in shared memory, so that a mount survives the death of its process. A record is
identified by (kind, number), the first two arguments of `put` and `drop`. A second `HandoffLog` on
the same file plays the successor.
"""

import errno
import os
from random import Random

import pytest

from dfs.errors import ConfigError
from dfs.fuse.survive import handoff_log as module
from dfs.fuse.survive.handoff_log import SPACES, HandoffLog, HandoffLogFull
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.system import linux


@pytest.fixture
def file():
    fd = linux.memfd_create("handoff")
    yield fd
    os.close(fd)


def contents(handoff):
    return {(kind, n): data for kind in range(1, 4) for n, data in handoff.records(kind)}


@pytest.mark.full
@pytest.mark.parametrize("seed", range(20))
def test_the_next_process_finds_a_consistent_log_after_a_kill_at_any_moment(
    file, seed, monkeypatch
):
    """The end is moved last, so a process that dies before has written nothing."""
    monkeypatch.setattr(module, "COMPACT_AFTER", 4096)
    monkeypatch.setattr(module, "RESERVE", 4096)
    random = Random(seed)
    handoff, model = HandoffLog(file, 1 << 16), {}
    for step in range(2000):
        kind, number = random.randint(1, 3), random.randrange(40)
        if random.random() < 0.6:
            data = random.randbytes(random.choice((0, 5, 800, 3000)))
            try:
                handoff.put(kind, number, data[:3], memoryview(data)[3:])
                model[kind, number] = data
            except HandoffLogFull:
                assert sum(map(len, model.values())) > 40_000
        else:
            numbers = [number, *(random.randrange(40) for _ in range(random.randrange(9)))]
            handoff.drop(kind, *numbers)
            for n in numbers:
                model.pop((kind, n), None)
        if step % 50 == 0:
            assert contents(handoff) == model
            other = HandoffLog(file, 1 << 16)
            assert contents(other) == model
            assert (other._live, other._end) == (handoff._live, handoff._end)
            handoff = other


def test_memory_of_dropped_records_is_released(file):
    handoff = HandoffLog(file)
    data = bytes(1 << 20)
    for i in range(200):
        handoff.put(1, i, data)
        handoff.drop(1, i)
    assert os.fstat(file).st_blocks * 512 < 20 << 20


def test_records_keep_their_order(file, monkeypatch):
    monkeypatch.setattr(module, "COMPACT_AFTER", 100)
    handoff = HandoffLog(file, 1 << 21)
    for i in (3, 1, 2, 9):
        handoff.put(1, i, b"x")
    handoff.drop(1, 9)
    handoff._compact()
    assert (
        [n for n, _ in handoff.records(1)]
        == [n for n, _ in HandoffLog(file, 1 << 21).records(1)]
        == [3, 1, 2]
    )


def test_another_version_is_refused(file):
    HandoffLog(file, 1 << 21)._words[1] = 7  # the version in the header
    with pytest.raises(ConfigError, match="another dfs version"):
        HandoffLog(file, 1 << 21)
    assert SPACES % 4096 == 0


def test_records_can_be_dropped_while_they_are_read(file, monkeypatch):
    """A drop may compact the log, which frees the memory where the later records were."""
    monkeypatch.setattr(module, "COMPACT_AFTER", 100)
    monkeypatch.setattr(module, "RESIDENT", 0)
    handoff, written = HandoffLog(file, 1 << 21), [(1, bytes(50_000)), (2, b"second")]
    for number, content in written:
        handoff.put(1, number, content)
    read = []
    for number, content in handoff.records(1):
        read.append((number, content))
        handoff.drop(1, number)
    assert read == written


def test_the_record_kinds_have_the_numbers_that_released_versions_write():
    assert {kind.value: kind.name for kind in RecordKind}.items() >= {
        1: "WRITE", 2: "OPERATION", 3: "BATCH_SENT", 4: "OVERFLOW", 5: "APPEND_COMMIT",
        6: "DATA_COMMIT", 7: "LEASED_APPEND", 10: "REQUEST", 11: "REQUEST_INODE", 12: "HANDLE",
        13: "SESSION_NONCE", 14: "MOUNT_DEVICE", 15: "PROCESS_COUNT", 16: "INIT_AGREEMENT",
        17: "OWNING_SESSION", 18: "SESSION_FILE_PATH", 19: "ROOT", 20: "LOCKS", 21: "HANDLE_LOCKS",
        22: "RETRYING_THREAD", 23: "REQUEST_PROGRESS", 24: "OLD_RETRY_PIN", 25: "RETRY_PIN",
        40: "HISTORY_HANDLE", 41: "UNREPORTED_LOSS", 42: "HISTORY_INODE", 43: "REMOVED_INODE",
        44: "LINGERING_FILE", 45: "LOST_LOCKS", 46: "LOCK_PIDS", 60: "DATA_KEY",
    }.items()  # fmt: skip


def test_the_log_follows_its_allowance_and_keeps_live_records(file):
    handoff, block = HandoffLog(file), bytes(1 << 20)
    handoff.put(1, 0, b"kept")
    for limit in (64 << 20, 2 << 20):
        handoff.allowance.limit = limit
        for number in range(20):
            handoff.put(2, number, block)
            handoff.drop(2, number)
            assert os.fstat(file).st_blocks * 512 < 3 * limit
        handoff.shrink(4096)
        assert os.fstat(file).st_blocks * 512 < 256 << 10
        assert contents(HandoffLog(file)) == {(1, 0): b"kept"}
    assert not handoff.over_allowance
    handoff.put(2, 0, block, block)
    assert handoff.over_allowance


def test_a_drop_of_thousands_of_records_succeeds_while_large_puts_lack_memory(file, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOMEM, "no memory")

    handoff = HandoffLog(file)
    for number in range(5000):
        handoff.put(1, number, b"line")
    monkeypatch.setattr(os, "pwrite", refuse)
    with pytest.raises(HandoffLogFull):
        handoff.put(2, 0, bytes(module.LARGE))
    handoff.drop(1, *range(1, 6000))
    assert contents(handoff) == contents(HandoffLog(file)) == {(1, 0): b"line"}
