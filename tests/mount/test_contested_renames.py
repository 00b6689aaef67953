"""Renames of one name on two mounts, and renames of open files, with the real kernel."""

import itertools
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Barrier

import pytest

from dfs.client.registry import create_volume
from tests.support.clusters.meteredmount import MeteredMount, acquire_read_lease

pytestmark = [pytest.mark.mount, pytest.mark.full]

MAKERS = ("mkdir", "mknod", "symlink", "link")
_numbers = itertools.count()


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


def make_name(kind, directory, name):
    """Make a name below an open directory, and return the error or None.

    The call has a new thread, because the mount spares a thread that has just had ESTALE.
    """
    calls = {
        "mkdir": lambda: os.mkdir(name, dir_fd=directory),
        "mknod": lambda: os.mkfifo(name, dir_fd=directory),
        "symlink": lambda: os.symlink("file", name, dir_fd=directory),
        "link": lambda: os.link("file", name, src_dir_fd=directory, dst_dir_fd=directory),
    }
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(calls[kind]).exception()


@pytest.fixture
def pair(sides, tmp_path):
    """Two mounts of a new volume with the file `d/file`, and `d` as opened on the first."""
    volume = f"making{next(_numbers)}"
    sides.cluster.ask(lambda cluster: create_volume(cluster, volume))
    with ExitStack() as stack:
        here = MeteredMount(sides.cluster, volume, tmp_path / "here")
        stack.callback(here.umount)
        there = MeteredMount(sides.cluster, volume, tmp_path / "there")
        stack.callback(there.umount)
        (there / "d").mkdir()
        (there / "d/file").touch()
        directory = os.open(here / "d", os.O_RDONLY)
        stack.callback(os.close, directory)
        yield here, there, directory


@pytest.mark.needs("CAP_SYS_ADMIN")
@pytest.mark.kernel_transport("only it lets the kernel cache long")
def test_a_name_that_another_mount_has_just_renamed_into_place_cannot_be_made(pair):
    """The renames end a lease, under which the kernel has cached the old names."""
    here, there, directory = pair
    for kind in MAKERS:
        (there / f"d/old-{kind}").mkdir()
    acquire_read_lease(here, "d/file")
    for kind in MAKERS:
        (here / f"d/old-{kind}").stat()
    errors = []
    for kind in MAKERS:
        os.rename(there / f"d/old-{kind}", there / f"d/{kind}")
        errors.append(make_name(kind, directory, kind))
    assert all(isinstance(error, FileExistsError) for error in errors), errors


@pytest.mark.needs("CAP_SYS_ADMIN")
def test_a_name_is_made_in_an_open_directory_whose_successor_has_that_name(pair):
    _, there, directory = pair
    os.rename(there / "d", there / "moved")
    for kind in MAKERS:
        (there / "d" / kind).mkdir(parents=True)
    errors = [make_name(kind, directory, kind) for kind in MAKERS]
    assert not any(errors), errors
    assert set(os.listdir(there / "moved")) == {"file", *MAKERS}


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
