"""Listings of large directories include attributes only if the program uses them."""

import contextlib
import os

import pytest

from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
NAME_ONLY = pytest.mark.kernel_transport("pyfuse3 cannot list names without attributes")
COUNT = 3000  # the kernel asks for some 800 at a time
WANTED = {f"f{n}" for n in range(COUNT)}


@pytest.fixture
def large(mount):
    """A mount with 3000 uncached entries in a directory, where 100 entries count as large."""
    m = mount("large")
    m.other("fill", "f", str(COUNT), timeout=120)
    wait_until(lambda: len(os.listdir(m.path)) == COUNT, 10, "all of another client's names")
    return m


def lookups(m):
    """The number of lookup requests so far."""
    return int(m.other("lookups"))


@pytest.mark.full
@pytest.mark.both_transports
@NAME_ONLY
def test_a_plain_listing_returns_names_inode_numbers_and_types(large):
    os.mkdir(large.path / "sub")
    before = lookups(large)
    with os.scandir(large.path) as entries:
        found = {e.name: (e.inode(), e.is_dir(follow_symlinks=False)) for e in entries}
    assert lookups(large) == before
    assert set(found) == WANTED | {"sub"}
    for name in ("f0", "f7", "f2999", "sub"):
        s = os.stat(large.path / name)
        assert found[name] == (s.st_ino, name == "sub")
    assert lookups(large) - before in (2, 3, 4)  # sub was seen before
    assert large.unmount() == 0


@pytest.mark.full
@NAME_ONLY
def test_a_listing_with_stat_calls_gets_attributes_after_one_page(large):
    before = lookups(large)
    with os.scandir(large.path) as entries:
        modes = {e.name: e.stat(follow_symlinks=False).st_mode for e in entries}
    assert modes == dict.fromkeys(WANTED, 0o100640)
    assert 400 < lookups(large) - before < 1200
    before = lookups(large)
    assert set(os.listdir(large.path)) == WANTED
    assert lookups(large) == before
    assert large.unmount() == 0


@pytest.mark.full
def test_each_name_is_listed_once_despite_concurrent_changes_and_stat_calls(large):
    seen = []
    with os.scandir(large.path) as entries:
        for n, entry in enumerate(entries):
            seen.append(entry.name)
            if n % 1600 < 800:  # alternate between phases with and without stat calls
                with contextlib.suppress(FileNotFoundError):
                    entry.stat(follow_symlinks=False)
            if n % 100 == 0:
                os.mknod(large.path / f"new{n}")
                os.unlink(large.path / f"f{n}")
    assert len(seen) == len(set(seen))
    gone = {f"f{n}" for n in range(0, COUNT, 100)}
    assert {name for name in seen if name.startswith("f")} >= WANTED - gone
    assert set(os.listdir(large.path)) == WANTED - gone | {
        f"new{n}" for n in range(0, len(seen), 100)
    }
    for name in os.listdir(large.path):
        os.unlink(large.path / name)
    assert os.listdir(large.path) == []
    assert large.unmount() == 0
