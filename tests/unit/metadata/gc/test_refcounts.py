"""The collector's table when its disk is full, or its file damaged."""

import os

import pytest
import trio

from dfs.errors import Corrupt, DiskFull, NoQuorum
from dfs.metadata.gc.refcounts import opened, verified


@pytest.fixture
def path(tmp_path):
    return str(tmp_path / "counts")


def test_a_full_disk_is_reported_and_the_counts_are_kept(path):
    with opened(path) as counts:
        counts.ref_nodes({b"first": 1})

    def fill():
        with opened(path) as counts:
            (pages,) = counts._db.execute("PRAGMA page_count").fetchone()
            counts._db.execute(f"PRAGMA max_page_count = {pages}")
            with counts.transaction():
                counts.ref_nodes({os.urandom(16): 1 for _ in range(5000)})

    with pytest.raises(DiskFull, match=f"{path}: .*full: free space"):
        fill()
    with opened(path) as counts:
        assert counts.totals()["nodes"] == 1


@pytest.mark.parametrize("at", [0, 4096])
def test_a_damaged_file_is_replaced(path, at):
    with opened(path) as counts:
        counts.ref_nodes({os.urandom(16): 1 for _ in range(5000)})
    with open(path, "r+b") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(at)
        file.write(b"\xff" * (size - at))
    with pytest.raises(Corrupt, match=f"{path}: .*: the file was removed"), opened(path) as counts:
        counts.unref_nodes({os.urandom(16): 1 for _ in range(5000)})
    with opened(path) as counts:
        assert counts.totals()["nodes"] == 0


def test_a_flipped_bit_in_a_row_is_detected_before_the_next_cycle(path):
    name = bytes(range(100, 116))
    with verified(path) as counts:
        counts.ref_nodes({name: 1})
    with open(path, "r+b") as file:
        file.seek(file.read().index(name))
        file.write(bytes([name[0] ^ 1]))
    with pytest.raises(Corrupt, match="does not match its checksum"), verified(path):
        pass
    with verified(path) as counts:
        assert counts.totals()["nodes"] == 0


def test_readers_and_failed_cycles_cause_no_recount(path):
    with verified(path) as counts:
        counts.put_note("round", 1)
    with opened(path) as reader:
        reader.about(b"between cycles")
    with pytest.raises(NoQuorum), verified(path):
        raise NoQuorum("the cycle fails")
    with opened(path) as reader:
        reader.about(b"beyond the end of a cycle")
        with verified(path) as counts:
            counts.put_note("round", counts.note("round") + 1)
    with verified(path) as counts:
        assert counts.note("round") == 2


async def test_errors_of_a_cycle_propagate(path):
    with pytest.raises(ExceptionGroup) as caught, opened(path):
        async with trio.open_nursery():
            raise NoQuorum("nobody is there")
    assert caught.group_contains(NoQuorum)
