"""Renames of one name on two mounts, and renames of open files, with the real kernel."""

import os
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

pytestmark = [pytest.mark.mount, pytest.mark.full]


@pytest.mark.parametrize("make", ["touch", "mkdir"])
def test_one_of_two_mounts_wins_a_rename_across_directories(sides, make):
    """The job is queued again each time, so each kernel has it cached under an old name."""
    tops = [sides.mount("renames", which=n) / make for n in range(2)]
    (tops[0] / "new").mkdir(parents=True)
    (tops[0] / "taken").mkdir()
    getattr(tops[0] / "new" / "job", make)()
    together = Barrier(2, timeout=30)

    def take(top):
        together.wait()
        try:
            os.rename(top / "new" / "job", top / "taken" / "job")
        except FileNotFoundError:
            return 0
        finally:
            os.stat(top / "taken" / "job")
        return 1

    with ThreadPoolExecutor(2) as pool:
        for turn in range(30):
            assert sum(pool.map(take, tops)) == 1
            os.rename(tops[turn % 2] / "taken" / "job", tops[turn % 2] / "new" / "job")


@pytest.mark.parametrize("how", ["rename", "link", "directory"])
def test_an_exclusive_mount_stores_an_open_file_before_it_gets_a_new_name(sides, how):
    top = sides.mount("published", "--exclusive", "--writeback-cache") / how
    (top / "work").mkdir(parents=True)
    data = "x" * 100_000
    with open(top / "work" / "f", "w") as file:
        file.write(data)
        file.flush()
        if how == "directory":
            os.rename(top / "work", top / "done")
        else:
            (top / "done").mkdir()
            getattr(os, how)(top / "work" / "f", top / "done" / "f")
        directory = os.open(top, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)
        assert sides.cluster.dfs("cat", f"published:/{how}/done/f").stdout == data
