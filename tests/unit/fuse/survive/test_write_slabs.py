"""Large writes lie in the handoff log only once, and no reuse of that memory changes them."""

import errno
import os
import struct
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.base.buffers import immutable
from dfs.fuse.survive import handoff_log
from dfs.fuse.survive.handoff_log import SPACE_SIZE, SPACES, HandoffLog
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.fuse.survive.request_log import LoggedRequestBuffer
from dfs.fuse.survive.write_slabs import MIN_WRITE, SLAB, TRIM_INTERVAL
from dfs.system import linux


@pytest.fixture
def file():
    fd = linux.memfd_create("handoff")
    yield fd
    os.close(fd)


def keep(handoff, byte, size=SLAB):
    return handoff.keep(memoryview(bytes([byte]) * size))


def allocated_slabs(file):
    return os.fstat(file).st_blocks * 512 // SLAB


def test_the_record_and_the_write_buffer_share_one_copy(file):
    handoff = HandoffLog(file)
    for number in range(20):
        data = keep(handoff, number)
        handoff.put(1, number, b"head", immutable(data))
        del data
        handoff.drop(1, *range(number))
    assert allocated_slabs(file) == 2


@pytest.mark.parametrize("seed", range(3))
def test_no_record_or_transfer_sees_the_bytes_of_a_later_write(file, seed, monkeypatch):
    monkeypatch.setattr(handoff_log, "COMPACT_AFTER", 256)
    random = Random(seed)
    handoff = HandoffLog(file)
    records = {}
    transfers = {}  # which outlive their records, as cancelled ones do
    for step in range(1, 200):
        size = random.choice((MIN_WRITE, MIN_WRITE + 1, 300_000, SLAB))
        data = memoryview(keep(handoff, step, size))
        transfers[random.randrange(4)] = step, data[-100:]
        number = random.randrange(6)
        handoff.put(1, number, b"head", data[7:])
        records[number] = b"head" + bytes(data[7:])
        handoff.drop(1, dropped := random.randrange(6))
        records.pop(dropped, None)
        if random.random() < 0.1:  # The process prepares for an upgrade.
            handoff.leave_slabs()
            assert version_of(file) < handoff_log.SLAB_VERSION
        if random.random() < 0.1:  # The process is killed.
            transfers.clear()
            handoff = HandoffLog(file)
        if random.random() < 0.2:
            handoff.shrink(0)
        assert dict(handoff.records(1)) == records
        assert all(set(view) == {byte} for byte, view in transfers.values())


def test_slabs_count_against_the_allowance(file):
    handoff = HandoffLog(file)
    handoff.allowance.limit = 2 * SLAB
    writes = [keep(handoff, byte) for byte in range(10)]
    assert allocated_slabs(file) == 4
    for number in range(2):
        assert not handoff.over_allowance
        handoff.put(1, number, writes[number])
    assert handoff.over_allowance


async def test_an_idle_process_frees_its_slabs_and_those_of_its_predecessor(file):
    handoff = HandoffLog(file)
    assert all([keep(handoff, 1) for _ in range(5)])  # noqa: C419 - they must exist together
    handoff = HandoffLog(file)
    keep(handoff, 2)
    assert allocated_slabs(file) == 5
    with trio.move_on_after(2.5 * TRIM_INTERVAL):
        await handoff.slabs.trim_periodically()
    assert allocated_slabs(file) == 0


def test_a_write_needs_no_slab_if_shared_memory_is_short(file, monkeypatch):
    def refuse(*_arguments):
        raise OSError(errno.ENOMEM, "no memory")

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    assert keep(HandoffLog(file), 1) == b"\1" * SLAB
    assert allocated_slabs(file) == 0


def version_of(file):
    return memoryview(os.pread(file, 8, 8)).cast("Q")[0]


def test_a_log_of_release_0_6_has_a_newer_version_only_while_a_record_needs_a_slab(file):
    HandoffLog(file).exclude_older_releases()
    os.ftruncate(file, SPACES + 2 * SPACE_SIZE)
    handoff = HandoffLog(file)
    for size, version in (MIN_WRITE, 2), (SLAB - 1, 3), (SLAB, 3):
        handoff.put(1, size, keep(handoff, 1, size))
        assert version_of(file) == version
    for size, version in (SLAB - 1, 3), (SLAB, 2):
        handoff.drop(1, size)
        assert version_of(file) == version


def test_an_offered_mount_uses_no_slabs_until_its_next_process(file):
    handoff = HandoffLog(file)
    handoff_log.mark_offered(file)
    assert type(keep(handoff, 1)) is bytes
    assert type(keep(HandoffLog(file), 1)) is memoryview


def test_a_waiting_write_request_is_not_copied_again(file):
    handoff = HandoffLog(file)
    requests = LoggedRequestBuffer(handoff, SimpleNamespace(inherited=[]))
    request = Random(1).randbytes(8) + struct.pack("Q", 7) + Random(2).randbytes(64 + SLAB)
    requests.buffer[: len(request)] = request
    requests.keep(requests.buffer[80 : len(request)])
    before = allocated_slabs(file)
    requests.park(len(request))
    assert allocated_slabs(file) == before
    assert dict(HandoffLog(file).records(RecordKind.REQUEST)) == {7: request}
