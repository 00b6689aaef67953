"""The steps of a site hold no object for each file or extent."""

import gc
import sys

import pytest

from dfs.client.posix import namespace
from dfs.geo import trees
from dfs.geo.merge import applier, editor
from dfs.system import scratch
from dfs.testing.geo.memory_site import finish
from dfs.volume import items
from tests.unit.geo.large_site import DiskObjects, LargeSite


def live_objects(files, extents):
    """The greatest number of allocations at any commit of a first copy, without cached nodes."""
    objects, most = DiskObjects(), 0
    a, b = (LargeSite(name, objects, 1 << 30) for name in "ab")
    finish(a.fill(files, extents))
    a.store.nodes.clear()  # Anything that is freed later would hide the growth.
    gc.collect()
    before = sys.getallocatedblocks()
    for work in (a.capture(), b.copy(a)):
        for _ in work.__await__():
            a.store.nodes.clear()
            b.store.nodes.clear()
            gc.collect()  # also empties the interpreter's free lists
            most = max(most, sys.getallocatedblocks() - before)
    return most


@pytest.mark.full
@pytest.mark.parametrize(("small", "large"), [((200, 1), (1000, 1)), ((1, 500), (1, 3000))])
def test_a_first_copy_needs_no_more_objects_for_a_larger_volume(monkeypatch, small, large):
    monkeypatch.setattr(scratch, "IN_MEMORY", 32)
    monkeypatch.setattr(scratch, "PAGE", 8)
    monkeypatch.setattr(scratch, "FAN_IN", 4)
    monkeypatch.setattr(trees, "SPILL_ITEMS", 100)
    monkeypatch.setattr(trees, "PAGE", 32)
    monkeypatch.setattr(namespace, "COOKIES", 32)
    monkeypatch.setattr(applier, "BATCH", 32)
    monkeypatch.setattr(editor, "MAX_EXTENT_BYTES", 8000)
    live_objects(40, 1)  # The first run loads modules.
    gc.freeze()  # What earlier tests have left would slow down each collection.
    few = live_objects(*small)
    assert 0 < live_objects(*large) < few + 800


def test_scattered_edits_are_stored_in_parts(monkeypatch):
    site = LargeSite("a", objects := DiskObjects(), 1 << 30)
    finish(site.fill(1, 4000))
    monkeypatch.setattr(trees, "PAGE", 2)
    monkeypatch.setattr(trees, "BUILT_BYTES", 10_000)
    draft, whole = site.store.edit("volume"), site.store.open(site.store.root("volume"))
    for at in range(0, 4000, 100):
        for each in (draft, whole):
            finish(each.put(items.extent_key(10, at), None))
    root, nodes = finish(whole.build())
    saved, update = [], objects.update
    objects.update = lambda nodes: (saved.append(len(nodes)), update(nodes))
    finish(site.store.commit({"volume": draft}, {}))
    assert site.store.roots == {"volume": root}
    assert all(objects[name] for name in nodes)
    assert max(saved) < len(nodes) / 3
