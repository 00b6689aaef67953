"""Scratch collections equal those in memory, and their file is private and temporary."""

import os
from pathlib import Path
from random import Random

import pytest

from dfs.errors import DiskFull
from dfs.system import scratch as module
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet, ScratchSorter


@pytest.fixture
def scratch(monkeypatch):
    for name, value in {"IN_MEMORY": 7, "PAGE": 3, "FAN_IN": 3, "CACHE_KIB": 64}.items():
        monkeypatch.setattr(module, name, value)
    with Scratch() as made:
        yield made


def files():
    """The open files without a name. SQLite unlinks its file, or creates it with O_TMPFILE."""
    descriptors = [path for path in Path("/proc/self/fd").iterdir() if path.exists()]
    return {path for path in descriptors if os.readlink(path).endswith(" (deleted)")}


@pytest.mark.parametrize("count", [0, 6, 7, 28, 300])
def test_a_sorter_yields_every_value_in_order_repeatedly(scratch, count):
    rng, sorter, values = Random(count), ScratchSorter(scratch), []
    for _ in range(2):
        for _ in range(count):
            values.append((rng.randrange(50), rng.randbytes(1)))
            sorter.add(values[-1])
        assert list(sorter) == sorted(values)
        assert len(sorter) == len(values)


@pytest.mark.parametrize(
    "keys", [[*range(20), 1 << 63, (1 << 64) - 1], [b"a" * n for n in range(20)]]
)
def test_maps_and_sets_equal_a_dict(scratch, keys):
    rng, mapping, members, model = Random(1), ScratchMap(scratch), ScratchSet(scratch), {}
    for step in range(400):
        key = rng.choice(keys)
        assert (mapping.get(key), key in members) == (model.get(key), key in model)
        assert bool(members) == bool(model)
        if rng.random() < 0.6:
            mapping[key] = model[key] = step % 3
            members.add(key)
        else:
            mapping.discard(key)
            members.discard(key)
            model.pop(key, None)
        if step % 40 == 3:
            assert list(mapping.items()) == sorted(model.items())
            assert list(members) == sorted(model)


def test_the_file_appears_late_is_unlinked_and_shows_no_names(scratch):
    before, sorter, mapping = files(), ScratchSorter(scratch), ScratchMap(scratch)
    for number in range(1500):
        name = b"secret %0100d" % number
        sorter.add(name)
        mapping[scratch.tag(name)] = name
        assert number != 30 or not files() - before
    (file,) = files() - before
    assert file.stat().st_nlink == 0
    assert file.stat().st_size > 200_000
    assert b"secret" not in file.read_bytes()
    scratch.close()
    assert not files() - before


def test_a_full_disk_is_explained(scratch):
    scratch.execute("PRAGMA max_page_count = 4")
    with pytest.raises(DiskFull, match=r"temporary data in /.*set TMPDIR"):
        ScratchSet(scratch).update(range(10_000))


def test_a_database_is_not_read_after_a_failed_write(scratch):
    members = ScratchSet(scratch)
    scratch.execute("PRAGMA max_page_count = 4")
    with pytest.raises(DiskFull):
        members.update(range(10_000))
    with pytest.raises(DiskFull):
        assert 0 in members


def test_no_call_of_a_sorter_handles_many_pages(scratch, monkeypatch):
    sorter, calls, unseal = ScratchSorter(scratch), [], scratch.unseal
    monkeypatch.setattr(scratch, "unseal", lambda page: calls.append(page) or unseal(page))
    for value in range(2000):  # about 850 pages
        sorter.add(-value)
        assert len(calls) < 60
        calls.clear()
    assert next(iter(sorter)) == -1999
    assert len(calls) < 30
