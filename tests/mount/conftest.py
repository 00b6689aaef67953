"""One cluster, some mounts of it and a tmpfs for all the tests of POSIX semantics."""

import inspect
import itertools
import os
import subprocess

import pytest

from dfs.client.registry import create_volume
from dfs.fuse import transport
from tests.mount.differential import compare
from tests.mount.fakeprocess import FakeMount
from tests.support.clusters.localcluster import LocalCluster

_numbers = itertools.count()


def pytest_collection_modifyitems(items):
    """On pyfuse3, skip the tests that are marked for the kernel transport only."""
    on_pyfuse3 = transport.default_transport() != transport.KERNEL
    for item in items:
        if mark := item.get_closest_marker("kernel_transport"):
            if not mark.args:
                raise pytest.UsageError(f"{item.nodeid}: give the mark `kernel_transport` a reason")
            if on_pyfuse3:
                item.add_marker(pytest.mark.skip(reason="runs only on the kernel transport"))


def pytest_generate_tests(metafunc):
    """Repeat the tests marked `also_exclusive`, unless they choose their own mounts."""
    marks = {mark.name for mark in metafunc.definition.iter_markers()}
    own_mounts = "sides" in inspect.signature(metafunc.function).parameters
    if "also_exclusive" in marks and "shared_only" not in marks and not own_mounts:
        cached = pytest.param(
            ("cached", "--exclusive", "--writeback-cache"), marks=pytest.mark.full
        )
        mounts = [("posix",), ("exclusive", "--exclusive"), cached]
        metafunc.parametrize("default_mount", mounts, ids=["shared", "exclusive", "cached"])


class Sides:
    """Mounts of one cluster by their options, and tmpfs mounts to compare them with."""

    def __init__(self, base):
        self.base = base
        self.cluster = LocalCluster(base).init().up()
        self._volumes = set()
        self._mounts = {}
        self._references = {}

    def mount(self, volume="posix", *options, which=0, params=None):
        """Return mount number `which` of a volume with these options.

        The mount is created on first use, and so is the volume, with the given parameters.
        """
        key = (volume, options, which)
        if key not in self._mounts:
            if volume not in self._volumes:
                self._volumes.add(volume)
                self.cluster.ask(lambda c: create_volume(c, volume, params))
            where = self.base / f"m{next(_numbers)}"
            self._mounts[key] = self.cluster.mount(volume, where, *options)
        return self._mounts[key]

    def umount(self, volume, *options, which=0, check=True):
        """Unmount one mount, and return the result of the command."""
        where = self._mounts.pop((volume, options, which))
        result = self.cluster.dfs("umount", where, check=check)
        self.cluster.mounts.remove(where)
        return result

    def umount_leftovers(self):
        """Unmount all but the default mount, which ages through the whole session.

        Tests leave broken mounts behind on purpose, so a failure is no error.  `close` removes those.
        """
        for key in [key for key in self._mounts if key != ("posix", (), 0)]:
            self.cluster.dfs("umount", self._mounts.pop(key), check=False)

    def reference(self, options="relatime"):
        """A tmpfs with these mount options."""
        if options not in self._references:
            where = self.base / f"r{next(_numbers)}"
            where.mkdir()
            options_ = f"{options},nosuid,nodev,mode=0755"
            subprocess.run(["mount", "-t", "tmpfs", "-o", options_, "reference", where], check=True)
            self._references[options] = where
        return self._references[options]

    def close(self):
        for where in self._references.values():
            subprocess.run(["umount", "-l", where], check=False)
        self.cluster.destroy()


@pytest.fixture(scope="session")
def session_sides(tmp_path_factory):
    s = Sides(tmp_path_factory.mktemp("posix"))
    try:
        yield s
    finally:
        s.close()


@pytest.fixture(scope="module")
def sides(session_sides):
    """The cluster, its mounts and the tmpfs beside it.

    The mounts of a module end with it, because each idle mount costs about 1 % of a core.
    """
    yield session_sides
    session_sides.umount_leftovers()


@pytest.fixture
def mount(tmp_path):
    """`mount(flag, ...)`: mounts the in-memory cluster, until the end of the test."""
    mounts = []

    def start(*flags, within=()):
        point = tmp_path / f"m{len(mounts)}"
        point.mkdir()
        mounts.append(FakeMount(point, *flags, within=within))
        return mounts[-1]

    yield start
    for m in mounts:
        m.close()


@pytest.fixture
def default_mount():
    """The volume and the mount options of `mnt` and `same`."""
    return ("posix",)


@pytest.fixture
def mnt(sides, default_mount):
    """A fresh directory on the mount."""
    where = sides.mount(*default_mount) / f"t{next(_numbers)}"
    where.mkdir(mode=0o777)
    os.chmod(where, 0o777)
    return where


@pytest.fixture
def same(sides, default_mount):
    """`same(script)`: the script sees the same on the mount as on tmpfs."""

    def run(script, *options, volume=None, reference="relatime"):
        name = f"s{next(_numbers)}"
        mount = (volume,) if volume else default_mount
        places = [sides.mount(*mount, *options) / name, sides.reference(reference) / name]
        for place in places:
            place.mkdir()
            os.chmod(place, 0o777)
        compare(script, *places)

    return run
