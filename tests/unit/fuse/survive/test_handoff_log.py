"""What a mount process leaves to the next one."""

import os
from random import Random

import pytest

from dfs.errors import ConfigError
from dfs.fuse.survive import handoff_log as module
from dfs.fuse.survive.handoff_log import SPACES, HandoffLog, HandoffLogFull


@pytest.fixture
def file():
    fd = os.memfd_create("slate")
    yield fd
    os.close(fd)


def contents(slate):
    return {(kind, n): data for kind in range(1, 4) for n, data in slate.records(kind)}


@pytest.mark.parametrize("seed", range(20))
def test_the_next_process_finds_what_was_there_at_any_moment(file, seed, monkeypatch):
    """The end is moved last, so a process that dies before has written nothing."""
    monkeypatch.setattr(module, "TIDY", 4096)
    monkeypatch.setattr(module, "RESERVE", 4096)
    random = Random(seed)
    slate, model = HandoffLog(file, 1 << 16), {}
    for step in range(2000):
        kind, number = random.randint(1, 3), random.randrange(40)
        if random.random() < 0.6:
            data = random.randbytes(random.choice((0, 5, 800, 3000)))
            try:
                slate.put(kind, number, data[:3], memoryview(data)[3:])
                model[kind, number] = data
            except HandoffLogFull:
                assert sum(map(len, model.values())) > 40_000
        else:
            numbers = [number, *(random.randrange(40) for _ in range(random.randrange(9)))]
            slate.drop(kind, *numbers)
            for n in numbers:
                model.pop((kind, n), None)
        if step % 50 == 0:
            assert contents(slate) == model
            other = HandoffLog(file, 1 << 16)
            assert contents(other) == model
            assert other.statistics() == slate.statistics()
            slate = other


def test_memory_of_what_was_dropped_goes_back(file):
    slate = HandoffLog(file)
    data = bytes(1 << 20)
    for i in range(200):
        slate.put(1, i, data)
        slate.drop(1, i)
    assert os.fstat(file).st_blocks * 512 < 20 << 20


def test_records_keep_their_order(file, monkeypatch):
    monkeypatch.setattr(module, "TIDY", 100)
    slate = HandoffLog(file, 1 << 21)
    for i in (3, 1, 2, 9):
        slate.put(1, i, b"x")
    slate.drop(1, 9)
    slate._move()
    assert (
        [n for n, _ in slate.records(1)]
        == [n for n, _ in HandoffLog(file, 1 << 21).records(1)]
        == [3, 1, 2]
    )


def test_another_version_is_refused(file):
    HandoffLog(file, 1 << 21)._words[1] = 7
    with pytest.raises(ConfigError, match="another dfs version"):
        HandoffLog(file, 1 << 21)
    assert SPACES % 4096 == 0
