"""Mounts inside a dfs mount stay attached while their names stay right, also before Linux 6.2.

On a newer kernel, the mount process is made to negotiate FUSE 7.37 and to omit FUSE_EXPIRE_ONLY.
The kernel then treats its notifications as Linux 6.1 does. `tests/guest` runs the real one.
"""

import contextlib
import fcntl
import itertools
import os
import re
import signal
import subprocess
import time

import pytest

from dfs.fuse.cache.validity import SHORT
from dfs.mounts.serving import servers_of
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.localcluster import ROOT, mount_process, wait_gone
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]

KERNEL = tuple(map(int, os.uname().release.split(".")[:2]))
WITHOUT_EXPIRY = """
from dfs.fuse import protocol
protocol.MINOR, protocol.EXPIRE_ONLY = protocol.EXPIRES - 1, 0
"""
POINTS = ("uploads", "deep/er/cache", "settings")  # The last one is a file.
_numbers = itertools.count()


class Site:
    """A mount of a new volume, with a local directory or file bound to each of `POINTS`."""

    def __init__(self, cluster, base, *options):
        self.cluster, self.volume = cluster, f"nested{next(_numbers)}"
        self.where, self._base, self._options = base / "site", base, options

    def __enter__(self):
        self.where.mkdir()
        prefix = ()
        if KERNEL >= (6, 2):
            (self._base / "sitecustomize.py").write_text(WITHOUT_EXPIRY)
            prefix = ("env", f"PYTHONPATH={self._base}:{ROOT}")
        self.cluster.dfs("volume", "create", self.volume)
        self.cluster.dfs("mount", self.volume, self.where, *self._options, prefix=prefix)
        self.pid = int((self.cluster.dir / "run" / f"mount-{self.volume}.pid").read_text())
        return self

    def __exit__(self, *_):
        subprocess.run(["umount", "--recursive", "--lazy", self.where], check=False)
        # A mount namespace that another program has created meanwhile keeps a copy of the mount.
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGTERM)
        wait_gone(self.pid)

    def nest(self):
        for point in POINTS:
            source, target = self._base / os.path.basename(point), self.where / point
            for path in (source, target):
                if point == "settings":
                    path.touch()
                else:
                    path.mkdir(parents=True)
            subprocess.run(["mount", "--bind", source, target], check=True)

    def take_lease(self):
        log = self.cluster.dir / "log" / f"mount-{self.volume}.log"

        def has_lease():
            (self.where / f"work{next(_numbers)}").write_text("work")
            return re.findall(r"(acquired|returned) the write lease", log.read_text())[-1:] == [
                "acquired"
            ]

        wait_until(has_lease, 60, "the lease")

    def put(self, name, text):
        """Write a file through another client."""
        (self._base / "put").write_text(text)
        self.cluster.dfs("put", self._base / "put", f"{self.volume}:/{name}")

    def assert_nested(self, points=POINTS):
        with (self.where / "lock").open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # waits for the queued invalidations
        time.sleep(SHORT + 0.1)  # so that the kernel looks all names up again
        for point in points:
            source = self._base / os.path.basename(point)
            assert (self.where / point).samefile(source), f"the mount at {point} is detached"


@pytest.fixture(params=[("--no-survive",), ("--survive",)], ids=["plain", "survive"])
def site(request, sides, tmp_path):
    with Site(sides.cluster, tmp_path, *request.param) as site:
        site.nest()
        yield site


@pytest.fixture
def other(site, tmp_path):
    """A second mount of the volume."""
    where = site.cluster.mount(site.volume, tmp_path / "other")
    yield where
    site.cluster.umount(where)
    site.cluster.mounts.remove(where)


@pytest.mark.both_transports
def test_a_rollback_keeps_nested_mounts_and_refreshes_names(site):
    (site.where / "removed").write_text("old")
    site.cluster.dfs("snapshot", "create", site.volume, "good")
    (site.where / "removed").unlink()
    site.take_lease()
    (site.where / "added").write_text("new")
    site.cluster.dfs("snapshot", "rollback", "--force", site.volume, "good")
    wait_until(lambda: not (site.where / "added").exists(), what="the rollback")
    assert (site.where / "removed").read_text() == "old"
    site.assert_nested()


def test_a_new_session_keeps_nested_mounts(site):
    """The other client waits 15 s for the lease, and the mount then replays its own commits."""
    site.take_lease()
    os.fsync(directory := os.open(site.where, os.O_RDONLY))
    os.close(directory)
    server = mount_process(site.pid)
    os.kill(server, signal.SIGSTOP)
    try:
        site.put("other", "theirs")
    finally:
        os.kill(server, signal.SIGCONT)
    assert (site.where / "other").read_text() == "theirs"
    site.assert_nested()


def test_changes_by_another_client_keep_the_mounts_on_names_that_stay_right(site, other):
    (site.where / "page").write_text("old")
    site.take_lease()
    assert (site.where / "page").read_text() == "old"
    for point in POINTS:
        (site.where / point).stat()

    # With the mount's names still cached, and with each mount point changed but the same.
    (other / "page.new").write_text("new")
    (other / "page.new").rename(other / "page")
    (other / "uploads").chmod(0o700)
    os.link(other / "settings", other / "link")
    for name in ("deep", "uploads", "settings"):
        (other / name).rename(other / "away")
        (other / "away").rename(other / name)

    assert (site.where / "page").read_text() == "new"
    assert (site.where / "link").exists()
    site.assert_nested()


def test_a_name_that_another_client_has_moved_is_fresh_at_once(site, other):
    """The kernel has the inode that the name now leads to, so the mount may not notify it."""
    site.take_lease()
    for name in ("one", "two"):
        (site.where / name).write_text(name)
    (other / "two").rename(other / "one")
    assert (site.where / "one").read_text() == "two"
    assert not (site.where / "two").exists()


def test_a_mount_point_that_another_client_has_removed_loses_its_mount(site, other):
    (other / "uploads").rmdir()
    assert not (site.where / "uploads").exists()
    assert not mounts_at(site.where / "uploads")
    site.assert_nested(POINTS[1:])


def test_a_successor_keeps_nested_mounts_through_a_rename_and_an_upgrade(sides, tmp_path):
    with Site(sides.cluster, tmp_path, "--survive") as site:
        site.take_lease()
        site.nest()
        os.kill(server := servers_of(site.pid)[-1], signal.SIGKILL)
        wait_gone(server)
        (site.where / "deep").rename(site.where / "moved")
        points = ("uploads", "moved/er/cache", "settings")
        site.assert_nested(points)

        server = servers_of(site.pid)[-1]
        os.kill(site.pid, signal.SIGUSR1)
        wait_gone(server)
        site.put("other", "theirs")
        assert (site.where / "other").read_text() == "theirs"
        site.assert_nested(points)


def test_a_rename_onto_a_reused_name_keeps_the_mounts_below_it(site):
    """The inode table still has the removed directory under that name, because it is open."""
    (site.where / "next").mkdir()
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, os.open(site.where / "next", os.O_RDONLY))
        (site.where / "next").rmdir()
        (site.where / "deep").rename(site.where / "next")
        (site.where / "next").rename(site.where / "last")
        site.assert_nested(("uploads", "last/er/cache", "settings"))
