"""The threads of lanes race with the event loop, which changes the index and removes segments."""

import weakref

from dfs.chunkserver.page_lanes import LaneFiles
from dfs.chunkserver.store.index import ChunkIndex
from dfs.chunkserver.store.sorted_rows import SortedRows


class File:
    pass


class Disk:
    def __init__(self):
        self.during_open = lambda: None

    def open(self, _name, *, read_only):
        self.during_open()
        return File()


def test_a_removed_segment_does_not_stay_open():
    files = LaneFiles(Disk())
    file = weakref.ref(files.get(1))
    assert file() is files.get(1)
    files.forget(1)
    assert file() is None


def test_a_segment_that_is_removed_while_it_is_opened_does_not_stay_open():
    files = LaneFiles(Disk())
    files.disk.during_open = lambda: files.forget(1)
    file = weakref.ref(files.get(1))
    assert file() is None


def test_a_lookup_that_races_with_a_removal_never_finds_another_chunk(monkeypatch):
    index = ChunkIndex()
    first, wanted, other = ids = [bytes(2) + bytes([n]) * 30 for n in (1, 2, 3)]
    for segment, chunk_id in enumerate(ids):
        index.put(chunk_id, (segment, 0, 1, 1, 0, 0))
    find = SortedRows._find

    def find_and_shift(*args):
        position = find(*args)
        monkeypatch.setattr(SortedRows, "_find", find)
        index.pop(first)
        return position

    monkeypatch.setattr(SortedRows, "_find", find_and_shift)
    assert index.get_from_thread(wanted) is None
    assert index.get_from_thread(wanted) == index.get(wanted) != index.get(other)
