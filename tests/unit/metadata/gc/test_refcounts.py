"""The collector's table when its disk is full, or its file damaged."""

import os

import pytest
import trio

from dfs.errors import Corrupt, DiskFull, NoQuorum
from dfs.metadata.gc.refcounts import opened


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


async def test_errors_of_a_cycle_propagate(path):
    with pytest.raises(ExceptionGroup) as caught, opened(path):
        async with trio.open_nursery():
            raise NoQuorum("nobody is there")
    assert caught.group_contains(NoQuorum)
