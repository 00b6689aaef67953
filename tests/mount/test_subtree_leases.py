"""Leases on subtrees between real mounts: what they save, the kernel's caches, and their borders."""

import io
import itertools
import os
import random
import stat
import subprocess
import tarfile
import time
from functools import partial

import pytest

from dfs.client.registry import create_volume
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.fuse.cache.validity import SHORT
from tests.support.clusters.meteredmount import (
    MeteredMount,
    acquire_read_lease,
    acquire_write_leases,
    assert_sound,
    promptly,
    revocations,
    tree,
)

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("only it lets the kernel cache long")]

FILES = 300  # in each archive
PAGES = 3 * 4096
_numbers = itertools.count()


class SharedVolume:
    """A new volume and its mounts."""

    def __init__(self, cluster, base):
        self.name = f"subtrees{next(_numbers)}"
        self.cluster, self.mounts, self._base = cluster, [], base
        cluster.ask(lambda c: create_volume(c, self.name))

    def mount(self, *options):
        where = self._base / f"m{len(self.mounts)}"
        self.mounts.append(MeteredMount(self.cluster, self.name, where, *options))
        return self.mounts[-1]


@pytest.fixture
def volume(sides, tmp_path):
    """A `SharedVolume`. No lease may be revoked, and no session lost, while the test runs."""
    shared, before = SharedVolume(sides.cluster, tmp_path), revocations(sides.cluster)
    try:
        yield shared
        assert {mount.metric("sessions_total") for mount in shared.mounts} == {1}
        assert revocations(sides.cluster) == before
    finally:
        for mount in shared.mounts:
            mount.umount()


# ---------------------------------------------------------------------- what leases save


def make_archive(path, seed):
    """Write a tar file of small files in ten directories; returns its `tree`."""
    rng = random.Random(seed)
    files = {f"d{n % 10}/f{n}": rng.randbytes(rng.randrange(3000)) for n in range(FILES)}
    with tarfile.open(path, "w") as archive:
        for name, data in sorted(files.items()):
            member = tarfile.TarInfo(name)
            member.size, member.mode, member.mtime = len(data), 0o640, 10**9
            archive.addfile(member, io.BytesIO(data))
    return files | {f"d{n}": None for n in range(10)}


@pytest.mark.full
def test_two_mounts_untar_into_their_own_directories_with_few_commits(volume, tmp_path):
    writers = {"a": volume.mount(), "b": volume.mount()}
    wanted = {name: make_archive(tmp_path / f"{name}.tar", name) for name in writers}
    for name, mount in writers.items():
        (mount / name).mkdir()
    acquire_write_leases(*((mount, name) for name, mount in writers.items()))

    def counts(metric):
        return [mount.metric(metric) for mount in writers.values()]

    commits, validated = counts("commits_total"), counts("transactions_total")
    began = time.monotonic()
    programs = [
        subprocess.Popen(["tar", "-xf", tmp_path / f"{name}.tar", "-C", mount / name])
        for name, mount in writers.items()
    ]
    assert [program.wait() for program in programs] == [0, 0]
    assert counts("transactions_total") == validated
    # A file takes several commits without a lease. With one, a batch collects 50 ms of work,
    # so a slow machine needs more of them.
    used = [now - then for now, then in zip(counts("commits_total"), commits, strict=True)]
    assert max(used) < FILES / 2 + (time.monotonic() - began) / 0.05

    third = volume.mount("--read-only")
    for name in writers:
        assert tree(third / name) == wanted[name]
        found = [path.stat() for path in (third / name).glob("*/*")]
        assert {(stat.S_IMODE(s.st_mode), s.st_mtime) for s in found} == {(0o640, 10**9)}
    assert_sound(volume.cluster, volume.name, third.path)


# ---------------------------------------------------------------------- the kernel's caches

NAMES = ("removed", "renamed", "replaced", "private", "data", "created", "target")


def observe(directory):
    """The listing of a directory, and the attributes of each of `NAMES` that exists."""
    found = {}
    for name in NAMES:
        if (directory / name).exists():
            s = (directory / name).stat()
            found[name] = s.st_ino, s.st_mode, s.st_size, s.st_mtime_ns
    return sorted(os.listdir(directory)), found


@pytest.mark.full
@pytest.mark.parametrize("lease", ["write", "read", "read on a read-only mount"])
def test_the_kernel_caches_nothing_stale_after_a_recall(volume, lease):
    other = volume.mount()
    for name in ("leased", "elsewhere"):
        (other / name).mkdir()
    for name in NAMES[:5]:
        (other / "leased" / name).write_bytes(b"o" * PAGES)
    # Only a mount without a supervisor lets the kernel cache names for as long as the lease lasts.
    holder = volume.mount("--no-survive", *["--read-only"] * lease.endswith("read-only mount"))
    here, there = holder / "leased", other / "leased"
    if lease == "write":
        acquire_write_leases((holder, "leased"), (other, "elsewhere"))
    else:
        acquire_read_lease(holder, "leased/data")
    time.sleep(SHORT)  # Replies from before the lease expire.

    with open(here / "data", "rb", buffering=0) as file:
        assert os.pread(file.fileno(), PAGES, 0) == b"o" * PAGES
        before = observe(here)
        # Without a lease, each name would be looked up again after this pause.
        time.sleep(SHORT + 0.2)
        lookups = holder.metric("lookup")
        assert all((here / name).exists() for name in NAMES[:5])
        assert holder.metric("lookup") - lookups < 5
        assert observe(here) == before
        assert holder.metric("subtree_leases") == 1

        def change():
            (there / "created").write_bytes(b"new")
            (there / "removed").unlink()
            (there / "renamed").rename(there / "target")
            (there / "next").write_bytes(b"replacement")
            (there / "next").rename(there / "replaced")
            (there / "private").chmod(0o600)
            with open(there / "data", "r+b") as same:
                same.write(b"n" * PAGES)

        promptly(change)
        listing, attributes = observe(here)
        assert (here / "created").read_bytes() == b"new"
        time.sleep(FRESH_SECONDS)  # the documented bound for a file that is already open
        assert os.pread(file.fileno(), PAGES, 0) == b"n" * PAGES
    assert listing == sorted(attributes) == ["created", "data", "private", "replaced", "target"]
    assert (listing, attributes) == observe(there)
    assert stat.S_IMODE(attributes["private"][1]) == 0o600
    assert attributes["target"] == before[1]["renamed"]
    assert (here / "replaced").read_bytes() == b"replacement"


# ---------------------------------------------------------------------- borders


def rename_out(mount, own, to):
    (mount / own / "file").rename(mount / to / f"from-{own}")


def link_out(mount, own, to):
    os.link(mount / own / "file", mount / to / f"from-{own}")


def move_directory_out(mount, own, to):
    (mount / own / "directory").rename(mount / to / f"from-{own}")


def remove_root(mount, own, _to):
    (mount / own / "file").unlink()
    (mount / own / "directory").rmdir()
    (mount / own).rmdir()


def expected_after(operation, own, to):
    """The part of the `tree` that began as the directory `own`."""
    file, directory, moved = f"{own}/file", f"{own}/directory", f"{to}/from-{own}"
    return {
        rename_out: {own: None, directory: None, moved: own.encode()},
        link_out: {own: None, directory: None, file: own.encode(), moved: own.encode()},
        move_directory_out: {own: None, file: own.encode(), moved: None},
        remove_root: {},
    }[operation]


@pytest.mark.full
@pytest.mark.parametrize("crosswise", [False, True], ids=["into no lease", "crosswise"])
def test_operations_across_the_border_of_a_write_lease_wait_for_no_timeout(volume, crosswise):
    """The kernel locks the directories of such a request, so it cannot expire the names in them."""
    one, two = volume.mount(), volume.mount()
    (one / "free").mkdir()
    wanted = {"free": None}
    for operation in (rename_out, link_out, move_directory_out, remove_root):
        # Each round has new directories, because a recalled one is not leased again for a while.
        a, b = f"{operation.__name__}-a", f"{operation.__name__}-b"
        places = (one, a), (two, b)
        for mount, own in places:
            (mount / own).mkdir()
        acquire_write_leases(*places)
        for mount, own in places:  # The kernel caches these names for the duration of the lease.
            (mount / own / "file").write_text(own)
            (mount / own / "directory").mkdir()
            assert sorted(os.listdir(mount / own)) == ["directory", "file"]
        moves = [(one, a, b), (two, b, a)] if crosswise else [(one, a, "free"), (two, b, "free")]
        calls = [partial(operation, *move) for move in moves]
        if crosswise:
            promptly(*calls)
        else:
            for call in calls:
                promptly(call)
        for _, own, to in moves:
            wanted |= expected_after(operation, own, to)
    assert tree(one.path) == tree(two.path) == wanted
    assert_sound(volume.cluster, volume.name, one.path)


@pytest.mark.full
@pytest.mark.parametrize("creators", [1, 2])
def test_a_create_under_an_own_read_lease_waits_for_no_timeout(volume, creators):
    """Both mounts hold a read lease on the directory, so a create also recalls the other's."""
    first = volume.mount()
    (first / "read").mkdir()
    (first / "read" / "file").write_text("old")
    mounts = volume.mount(), volume.mount()  # They have written nothing, so they get read leases.
    for mount in mounts:
        acquire_read_lease(mount, "read/file")
    names = [f"new{n}" for n in range(creators)]
    for mount in mounts:
        assert os.listdir(mount / "read") == ["file"]
        assert not any((mount / "read" / name).exists() for name in names)
        assert mount.metric("subtree_leases") == 1
    paths = [mount / "read" / name for mount, name in zip(mounts, names, strict=False)]
    promptly(*(partial(path.write_text, path.name) for path in paths))
    for mount in (*mounts, first):
        assert [(mount / "read" / name).read_text() for name in names] == names
