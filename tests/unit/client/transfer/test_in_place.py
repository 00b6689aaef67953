"""A copy over an existing file keeps holes, and needs its room before it changes anything."""

import errno
import os
from random import Random

import pytest

from dfs.client.transfer.in_place import copy_over, reserve

BLOCK = 64 << 10


def sparse_file(path, random):
    with path.open("wb") as file:
        for block in random.sample(range(16), 4):
            file.seek(block * BLOCK)
            file.write(random.randbytes(BLOCK))
        file.truncate(random.randrange(20 * BLOCK))
    return path


def copy(source, target):
    with source.open("rb") as read, open(os.open(target, os.O_WRONLY), "wb") as written:
        reserve(read.fileno(), written.fileno())
        copy_over(read.fileno(), written.fileno())


@pytest.mark.parametrize("seed", range(20))
def test_holes_replace_data_and_need_no_room(tmp_path, seed):
    random = Random(seed)
    source = sparse_file(tmp_path / "source", random)
    target = sparse_file(tmp_path / "target", random)
    copy(source, target)
    assert target.read_bytes() == source.read_bytes()
    assert target.stat().st_blocks * 512 < 9 * BLOCK


def test_a_target_whose_holes_cannot_be_filled_stays_unchanged(tmp_path, monkeypatch):
    allocate = os.posix_fallocate

    def lack_room(file, offset, length):
        allocate(file, offset, length // 2)  # ext4 keeps what it has allocated before it fails.
        raise OSError(errno.ENOSPC, "No space left on device")

    (source := tmp_path / "source").write_bytes(b"x" * BLOCK)
    (target := tmp_path / "target").write_bytes(b"old")
    os.truncate(target, BLOCK)
    blocks = target.stat().st_blocks
    monkeypatch.setattr(os, "posix_fallocate", lack_room)
    with pytest.raises(OSError, match="No space"):
        copy(source, target)
    assert target.stat().st_blocks == blocks
    assert target.read_bytes() == b"old".ljust(BLOCK, b"\0")
