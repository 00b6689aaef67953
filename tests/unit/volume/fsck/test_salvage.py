"""What can be read of a tree that lacks nodes; `tests/unit/client/history/test_salvage.py` has the rest.

A `Span(low, high)` is the keys above `low` and up to `high`, where None means no bound. A `Gap` is
a lost tree node with its span. A `Fill(seq, time, spans, content)` is what an older restore point
has for those spans. To save memory, the salvage *picks* only some surviving items, and *reconciles*
the older content with these.
"""

import itertools
from random import Random

import pytest

from dfs.compat.salvage import Salvage
from dfs.volume import extents, items
from dfs.volume.fsck.repair import XATTRS
from dfs.volume.fsck.salvage import (
    EVERYTHING,
    Fill,
    Gap,
    GapSalvage,
    JournalEffects,
    Span,
    read_surviving,
    without,
)
from dfs.volume.overlay import Overlay
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing, decode
from dfs.volume.trees.treeedit import TreeWriter

ITEMS = [(b"%05d" % number, b"x" * 20) for number in range(2000)]
NO_ENTRIES = JournalEffects(5, [])


@pytest.mark.full
def test_every_item_is_either_read_or_reported_lost():
    root, nodes = tree.build(ITEMS, b"salt", 200)
    decoded = {name: decode(data) for name, data in nodes.items()}
    for name, node in decoded.items():
        found, gaps = read_surviving(decoded.__getitem__, root, {name})
        (gap,) = gaps
        assert gap.node == name
        assert found == [item for item in ITEMS if not gap.span.holds(item[0])]
        assert (gap.span == EVERYTHING) == (name == root)
        assert name == root or gap.span.high == node.keys[-1]
        part = Span(b"00500", b"01500")
        found, gaps = read_surviving(decoded.__getitem__, root, {name}, part)
        readable = without(part, gaps)
        wanted = [item for item in ITEMS if any(span.holds(item[0]) for span in readable)]
        assert found == wanted


def test_an_uncached_node_is_requested():
    root, _ = tree.build(ITEMS, b"salt", 200)

    def nothing(name):
        raise Missing(name)

    with pytest.raises(Missing) as missing:
        read_surviving(nothing, root, ())
    assert missing.value.hashes == (root,)


def test_gaps_are_taken_out_of_a_span():
    def gap(low, high):
        return Gap(b"", Span(low, high))

    span = Span(b"b", b"m")
    assert without(span, []) == [span]
    assert without(span, [gap(b"b", b"c"), gap(b"f", b"g")]) == [Span(b"c", b"f"), Span(b"g", b"m")]
    assert without(span, [gap(b"h", b"m")]) == [Span(b"b", b"h")]
    assert without(EVERYTHING, [gap(b"h", None)]) == [Span(b"", b"h")]


def test_a_stream_of_items_gives_the_same_tree_as_a_list():
    for count in range(80):
        content, salt, nodes = [(b"%03d" % n, bytes(40)) for n in range(count)], b"%d" % count, {}
        writer = TreeWriter(salt, nodes.__setitem__, 128)
        writer.extend(content[:7])
        writer.extend(content[7:])
        assert (writer.finish(), nodes) == tree.build(content, salt, 128)


def files(random):
    """The items of three nameless files, with extents of any length and with holes."""
    content = {}
    for ino in (5, 6, 7):
        at = 0
        for _ in range(random.randrange(1, 30)):
            length = random.choice((1, 1 << 20, 3 << 20, 4 << 20))
            _, key, value = extents.in_chunk(at, length, random.randbytes(32), 0, length).put(ino)
            content[key] = value
            at += length + random.choice((0, 0, 1 << 20))
        content[items.inode_key(ino)] = items.Inode(items.REG, 0o644, size=at).encode()
    return dict(sorted(content.items()))


def reconciled(seed, *, pick):
    random = Random(seed)
    older, newer = files(random) if seed % 3 else {}, files(random)
    ends = sorted(random.sample([*newer], 4))
    spans = [Span(*ends[:2]), Span(*ends[2:])]
    inside = {key for key in older | newer if any(span.holds(key) for span in spans)}
    fill = Fill(1, 1, spans, {key: older[key] for key in older if key in inside})
    surviving = {key: newer[key] for key in newer if key not in inside}
    job = GapSalvage([Gap(b"lost", span) for span in spans], [fill], NO_ENTRIES, 5)
    job.catch_up(state := Overlay(surviving.get))
    if not pick:
        job._near = [EVERYTHING]
    job.read(state.merge(surviving.items(), b"", None))
    job.reconcile(state)
    return list(state.merge(surviving.items(), b"", None))


def test_the_picked_items_give_the_same_result_as_all_items(monkeypatch):
    assert all(reconciled(seed, pick=True) == reconciled(seed, pick=False) for seed in range(60))
    monkeypatch.setattr("dfs.volume.fsck.salvage._moved", lambda key, by: key)  # a mutant
    assert any(reconciled(seed, pick=True) != reconciled(seed, pick=False) for seed in range(60))


def test_the_released_class_proves_and_completes_a_volume_in_memory():
    content = files(Random(1))
    root, nodes = tree.build(content.items(), b"salt", 200)
    job = Salvage([], [Gap(root, EVERYTHING)], [Fill(5, 1, [EVERYTHING], content)], NO_ENTRIES, 5)
    assert job.checkpoint() == [*content.items()]
    assert (job.prove(nodes), job.gaps) == (nodes, [])
    outcome = job.complete(bytes(32), 1, itertools.count(100).__next__)
    assert content.keys() < dict(outcome.content).keys()
    assert (outcome.findings.problems, outcome.findings.path(5)) == ([], "/lost+found/#5")


@pytest.mark.parametrize("known", [0, 1 << 62])
def test_the_lost_end_of_a_huge_file_is_cut_off_or_reported_as_older(known):
    key, span = items.inode_key(5), Span(items.inode_key(5), items.inode_key(6))
    found = [(key, items.Inode(items.REG, 0o644, size=1 << 62).encode())]
    job = Salvage(found, [Gap(b"lost", span)], [Fill(1, 1, [span], {}, {5: known})], NO_ENTRIES, 5)
    outcome = job.complete(bytes(32), 1, itertools.count(100).__next__)
    assert items.Inode.decode(dict(outcome.content)[key]).size == (known or items.MAX_EXTENT)
    assert [older.what for older in outcome.older] == ["data"] * bool(known)


def dense_file(random):
    """The items of a file without holes, whose extents have any length."""
    content, at = {}, 0
    for _ in range(random.randrange(3, 12)):
        length = random.randint(1, 4) << 20
        _, key, value = extents.in_chunk(at, length, random.randbytes(32), 0, length).put(5)
        content[key], at = value, at + length
    return {items.inode_key(5): items.Inode(items.REG, 0o644, size=at).encode()} | content


def test_a_file_that_never_had_holes_gets_none():
    for seed in range(100):
        random = Random(seed)
        older, newer = dense_file(random) if seed % 2 else {}, dense_file(random)
        middle, high = sorted(random.sample([*newer][:-1], 2))
        spans = [Span(items.inode_key(4), middle), Span(middle, high)]
        fill = Fill(1, 1, spans, {key: older[key] for key in older if key <= high})
        if after := [key for key in older if key > high]:
            fill.next_data[high] = items.suffix_u64(after[0])
        found = [item for item in newer.items() if item[0] > high]
        job = Salvage(found, [Gap(b"lost", span) for span in spans], [fill], NO_ENTRIES, 5)
        content = job.complete(bytes(32), 1, itertools.count(100).__next__).content
        data = extents.decode([item for item in content if item[0][8] == items.EXTENT])
        assert [e.offset for e in data] == [0, *(e.end for e in data[:-1])], seed


def test_an_older_inode_records_that_it_has_newer_extended_attributes():
    key, span = items.inode_key(5), Span(items.inode_key(4), items.inode_key(5))
    fill = Fill(1, 1, [span], {key: items.Inode(items.REG, 0o644).encode()})
    found = [(items.xattr_key(5, b"user.a"), items.encode_xattr(b"b"))]
    job = Salvage(found, [Gap(b"lost", span)], [fill], NO_ENTRIES, 5)
    content = dict(job.complete(bytes(32), 1, itertools.count(100).__next__).content)
    assert items.Inode.decode(content[key]).flags == XATTRS
