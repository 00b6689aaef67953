"""Repairs: each damage of the checker's tests is repaired, and nothing else is touched.

A *state* is a dict of a volume's items. A key is the inode number in 8 bytes, the item's type
(`key[8]`), and a suffix. `sound()` is an undamaged volume with the inodes 1 (the root), 10 (the
file /a, also named /d/again), 11 (the directory /d), 12 (the file /d/b), 13 (the symlink /l) and 14
(an orphan: deleted, but perhaps still open).

`DAMAGES` maps a name to the violated invariant, such as "V1", and a function that damages a state.
A name in `lost+found` is the inode number in hexadecimal, so 12 becomes "#c". An *excerpt* has only
the items of the inodes that the checker has singled out.
"""

import itertools
import random

import pytest

from dfs.system.scratch import Scratch
from dfs.volume import effects, items
from dfs.volume.fsck.check import VolumeChecker, check
from dfs.volume.fsck.repair import ExcerptRepair, plan
from dfs.volume.items import DIR, LNK, REG, Inode
from dfs.volume.overlay import Overlay
from tests.unit.volume.damaged_volumes import DAMAGES, SALT, sound

NOW = 77
FOR_PEOPLE = {  # damage that cannot be repaired is still reported afterwards
    "target gone": "symbolic link 13 has no target",
    "overlap": "inode 12 has overlapping extents at offset 9",
    "past the chunk": "inode 12 at 0 reads past the end of its chunk",
}


def applied(state, wanted):
    overlay = Overlay(state.get)
    effects.apply(overlay, wanted)
    return {k: v for k in {*state, *overlay.items} if (v := overlay.get(k))}


def plan_from_excerpt(state):
    checker, inodes = VolumeChecker(SALT, Scratch()), set()
    checker.read(sorted(state.items()))
    list(checker.finish())
    list(checker.involved(inodes))
    repair = ExcerptRepair(checker, inodes, NOW, itertools.count(1000).__next__)
    repair.read_page(sorted(state.items()))
    return repair.plan()


def repaired(state):
    """Return the repaired state and the report lines. A second repair must change nothing."""
    mint = itertools.count(1000)
    first = plan(sorted(state.items()), SALT, NOW, lambda: next(mint))
    after = applied(state, first.effects)
    bounded = plan_from_excerpt(state)
    assert (applied(state, bounded.effects), bounded.done) == (after, first.done)
    again = plan(sorted(after.items()), SALT, NOW, lambda: next(mint))
    assert (again.effects, again.done) == ([], [])
    return after, first.done


def without_orphan(state):
    """`sound` as a repair leaves it: no client has the orphan open."""
    for key in (items.inode_key(14), items.orphan_key(14)):
        del state[key]
    state[items.USAGE_KEY] = items.encode_usage(70_100, 5)
    return state


def name_key(parent, name):
    return items.entry_key(parent, items.name_hash(SALT, name))


def names(state, parent):
    found = {}
    for key, value in state.items():
        if key[:9] == items.group(parent, items.ENTRY):
            found.update((name, ino) for name, ino, _ in items.decode_entries(value))
    return found


def lost_found(state):
    return names(state, names(state, 1)[b"lost+found"])


def test_a_sound_volume_is_not_touched():
    state = without_orphan(sound())
    assert repaired(state) == (state, [])


def test_only_the_orphan_is_removed_from_a_sound_volume():
    after, done = repaired(sound())
    assert after == without_orphan(sound())
    assert [text for _, text in done] == [
        "inode 14: finished the removal of a deleted file",
        "the usage is 70100 bytes in 5 inodes; it said 70105 bytes in 6",
    ]


@pytest.mark.parametrize("name", DAMAGES)
def test_each_damage_is_repaired_or_left_to_the_operator(name):
    state = sound()
    DAMAGES[name][1](state)
    after, done = repaired(state)
    assert [text for _, text in check(sorted(after.items()), SALT).problems] == (
        [FOR_PEOPLE[name]] if name in FOR_PEOPLE else []
    )
    if name not in FOR_PEOPLE:
        assert len(done) > 1  # besides the usage
    # After any damage, all content remains, and only the damaged items were changed.
    intact = {10, 11, 12, 13} - {
        int.from_bytes(k[:8], "big") for k in sound() if state.get(k) != sound()[k]
    }
    for key, value in sound().items():
        if key[8] in (items.EXTENT, items.SYMLINK) and state.get(key) == value:
            assert after[key] == value
        if key[8] == items.INODE and int.from_bytes(key[:8], "big") in intact:
            before, now = Inode.decode(value), Inode.decode(after[key])
            for field in ("mode", "uid", "gid", "mtime", "kind"):
                assert getattr(before, field) == getattr(now, field)


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("nlink of a file", "inode 10 (/a): corrected nlink 1 to 2"),
        ("nlink of a directory", "inode 1 (/): corrected nlink 2 to 3"),
        ("parent of a directory", "inode 11 (/d): corrected its parent, 11 to 1"),
        ("parent of a file", "inode 12 (/d/b): recorded b'b' as its first name"),
        ("usage", "the usage is 70100 bytes in 5 inodes; it said 1 bytes in 6"),
        ("orphan with a name", "inode 12 (/d/b): dropped the orphan mark from a file with a name"),
        ("size of a directory", "inode 11 (/d): corrected its number of entries, 1 to 2"),
        ("size", "inode 12 (/d/b): extended it from 69999 to 70000 bytes to cover its data"),
    ],
)  # fmt: skip
def test_redundant_information_is_corrected_and_reported(name, line):
    state = sound()
    DAMAGES[name][1](state)
    after, done = repaired(state)
    assert after == without_orphan(sound())
    assert line in [text for _, text in done]


def test_an_inode_with_data_comes_back_under_its_name():
    state = sound()
    del state[items.inode_key(12)]
    after, done = repaired(state)
    inode = Inode.decode(after[items.inode_key(12)])
    assert (inode.kind, inode.mode, inode.uid, inode.size, inode.parent) == (
        REG,
        0o600,
        0,
        70_000,
        11,
    )
    assert inode.dataver == 1  # or its extents would not be removed with it
    assert ("V1", "inode 12 (/d/b): recreated the inode of a file, accessible only to root") in done


def test_a_dangling_name_is_removed():
    state = sound()
    del state[items.inode_key(12)], state[items.extent_key(12, 0)]
    after, done = repaired(state)
    assert names(after, 11) == {b"again": 10}
    assert ("V1", "inode 11 (/d): dropped the name b'b', which led to no inode") in done


def test_a_directory_that_is_gone_keeps_its_names():
    state = sound()
    del state[items.inode_key(11)]
    after, _ = repaired(state)
    assert names(after, 11) == {b"b": 12, b"again": 10}
    assert Inode.decode(after[items.inode_key(11)]).mode == 0o700


def test_an_inode_without_a_name_moves_to_lost_found():
    state = sound()
    del state[name_key(11, b"b")], state[name_key(1, b"d")]
    after, done = repaired(state)
    assert lost_found(after) == {b"#b": 11, b"#c": 12}
    assert names(after, 11) == {b"again": 10}
    assert (
        "V1",
        "inode 12 (/lost+found/#c): a file without a name: named it #c in lost+found",
    ) in done


def test_an_existing_lost_found_is_used_and_keeps_its_names():
    state = sound()
    state[items.inode_key(30)] = Inode(DIR, 0o700, size=1, nlink=2, parent=1).encode()
    state[items.inode_key(31)] = Inode(REG, 0o700, nlink=1, parent=30).encode()
    state[name_key(1, b"lost+found")] = items.encode_entries(((b"lost+found", 30, DIR),))
    state[name_key(30, b"#c")] = items.encode_entries(((b"#c", 31, REG),))
    del state[name_key(11, b"b")]
    after, _ = repaired(state)
    assert lost_found(after) == {b"#c": 31, b"#c-1": 12}


def test_a_file_without_links_was_deleted():
    state = sound()
    del state[items.orphan_key(14)]
    assert repaired(state)[0] == without_orphan(sound())


def test_a_loop_of_directories_is_cut_once():
    state = sound()
    for ino, parent in ((20, 22), (21, 20), (22, 21), (23, 22)):
        state[items.inode_key(ino)] = Inode(DIR, 0o755, size=1, nlink=3, parent=parent).encode()
        bucket = items.entry_key(parent, items.name_hash(SALT, b"x%d" % ino))
        state[bucket] = items.encode_entries(((b"x%d" % ino, ino, DIR),))
    after, _ = repaired(state)
    assert check(sorted(after.items()), SALT).problems == []
    assert lost_found(after) == {b"#14": 20}
    assert (names(after, 20), names(after, 22)) == ({b"x21": 21}, {b"x23": 23})


def test_a_directory_with_two_names_keeps_that_of_its_parent():
    state = sound()
    state[name_key(11, b"loop")] = items.encode_entries(((b"loop", 11, DIR),))
    state[name_key(1, b"e")] = items.encode_entries(((b"e", 11, DIR),))
    after, _ = repaired(state)
    assert check(sorted(after.items()), SALT).problems == []
    assert list(names(after, 1).values()).count(11) == 1
    assert b"loop" not in names(after, 11)


def test_a_name_in_a_wrong_bucket_is_moved():
    state = sound()
    state[items.entry_key(11, 77)] = state.pop(name_key(11, b"b"))
    after, _ = repaired(state)
    assert after == without_orphan(sound())


def test_entries_below_a_file_are_removed_and_their_inodes_kept():
    state = sound()
    state[items.entry_key(12, items.name_hash(SALT, b"x"))] = state.pop(name_key(1, b"l"))
    after, _ = repaired(state)
    assert check(sorted(after.items()), SALT).problems == []
    assert lost_found(after) == {b"#d": 13}


def test_without_its_root_everything_is_found_again():
    state = {k: v for k, v in sound().items() if int.from_bytes(k[:8], "big") != 1}
    after, _ = repaired(state)
    assert check(sorted(after.items()), SALT).problems == []
    assert lost_found(after) == {b"#b": 11, b"#d": 13}
    assert names(after, 11) == {b"b": 12, b"again": 10}


def test_an_empty_state_becomes_an_empty_volume():
    after, _ = repaired({})
    assert check(sorted(after.items()), SALT).problems == []
    assert after.keys() == {items.inode_key(1), items.USAGE_KEY}


def test_an_unreadable_extent_is_left_and_reported():
    state = sound()
    state[items.extent_key(12, 0)] = b"\xc1"
    after, _ = repaired(state)
    assert after[items.extent_key(12, 0)] == b"\xc1"
    assert [kind for kind, _ in check(sorted(after.items()), SALT).problems] == ["format"]


@pytest.mark.parametrize("seed", range(40))
def test_a_volume_with_any_lost_or_garbled_items_can_be_repaired(seed):
    rnd = random.Random(seed)
    state = big(rnd)
    assert check(sorted(state.items()), SALT).problems == []
    for key in rnd.sample(sorted(state), rnd.randrange(1, 12)):
        if key[8] in (items.EXTENT, items.SYMLINK) or rnd.random() < 0.6:
            del state[key]
        else:
            state[key] = rnd.randbytes(rnd.randrange(20))
    after, _ = repaired(state)
    left = [text for _, text in check(sorted(after.items()), SALT).problems]
    assert all(text.endswith("has no target") for text in left), left
    kept = [k for k in state if k[8] == items.EXTENT]
    assert all(after.get(k) == state[k] for k in kept), "data of a file was dropped"


def scramble(state, rnd):
    """Make one change that leaves all items readable."""
    key, ino = rnd.choice(sorted(state)), rnd.choice([1, *range(10, 62)])
    parent, what = (
        rnd.choice([int.from_bytes(k[:8]) for k in state if k[8] == items.ENTRY]),
        rnd.random(),
    )
    if what < 0.2:
        del state[key]
    elif what < 0.3:
        state[items.orphan_key(ino)] = items.ORPHAN_VALUE
    elif key[8] == items.INODE:
        inode = Inode.decode(state[key])
        field = rnd.choice(["kind", "nlink", "size", "parent"])
        setattr(inode, field, rnd.choice([0, 1, DIR, REG, parent]))
        state[key] = inode.encode()
    elif key[8] == items.ENTRY:
        name, child, kind = items.decode_entries(state[key])[0]
        target = rnd.choice([key, name_key(parent, name), name_key(ino, name), key[:-2] + b"xx"])
        if rnd.random() < 0.5:
            del state[key]
        there = items.decode_entries(state[target]) if target in state else ()
        state[target] = items.encode_entries((*there, (name, rnd.choice([child, ino]), kind)))


@pytest.mark.parametrize("seed", range(30))
def test_an_excerpt_gives_the_plan_of_the_whole_volume(seed, monkeypatch):
    monkeypatch.setattr("dfs.system.scratch.IN_MEMORY", 16)
    rnd = random.Random(seed)
    state = big(rnd)
    for _ in range(rnd.randrange(1, 9)):
        scramble(state, rnd)
    whole = plan(sorted(state.items()), SALT, NOW, itertools.count(1000).__next__)
    bounded = plan_from_excerpt(state)
    assert bounded.done == whole.done
    assert applied(state, bounded.effects) == applied(state, whole.effects)


def big(rnd):
    """A sound volume of some directories and files, with hard links."""
    inodes = {1: Inode(DIR, 0o755, nlink=2, parent=1)}
    buckets, backlinks, state = {}, {}, {}
    size = 0

    def name(parent, text, ino, kind):
        key = items.entry_key(parent, items.name_hash(SALT, text))
        buckets.setdefault(key, []).append((text, ino, kind))
        inodes[parent].size += 1
        inodes[parent].nlink += kind == DIR

    for ino in range(10, 60):
        parent = rnd.choice([i for i, n in inodes.items() if n.kind == DIR])
        kind = rnd.choice([DIR, REG, REG, LNK])
        inodes[ino] = inode = Inode(kind, 0o755, nlink=2 if kind == DIR else 1, parent=parent)
        name(parent, b"n%d" % ino, ino, kind)
        if kind == LNK:
            state[items.symlink_key(ino)] = items.encode_symlink(b"t")
            inode.size = 1
        if kind == REG:
            inode.size, inode.dataver = 7, 1
            size += 7
            state[items.extent_key(ino, 0)] = items.encode_inline(b"content")
            if rnd.random() < 0.3:
                text = b"again%d" % ino
                name(parent, text, ino, kind)
                inode.nlink = 2
                backlinks[items.backlink_key(ino, parent, items.name_hash(SALT, text))] = (text,)
    state.update((items.inode_key(ino), inode.encode()) for ino, inode in inodes.items())
    state.update((k, items.encode_entries(tuple(v))) for k, v in buckets.items())
    state.update((k, items.encode_backlinks(v)) for k, v in backlinks.items())
    state[items.USAGE_KEY] = items.encode_usage(size, len(inodes))
    return state


@pytest.mark.parametrize("seed", range(40))
def test_an_interrupted_repair_loses_nothing_and_resumes(seed):
    rnd = random.Random(seed)
    state = big(rnd)
    for key in rnd.sample(sorted(state), rnd.randrange(1, 12)):
        if key[8] not in (items.EXTENT, items.SYMLINK):
            del state[key]
    mint = itertools.count(1000)
    first = plan(sorted(state.items()), SALT, NOW, lambda: next(mint))
    for part in (rnd.randrange(len(first.effects) + 1), len(first.effects)):
        after, _ = repaired(applied(state, first.effects[:part]))
        assert check(sorted(after.items()), SALT).problems == []
        for kind in (items.EXTENT, items.SYMLINK):
            assert all(after.get(k) == v for k, v in state.items() if k[8] == kind)


@pytest.mark.parametrize("broken", ["_attach", "_choose_primary", "count", "revive"])
def test_a_repair_that_leaves_a_step_out_is_found(monkeypatch, broken):
    def skip(self, *_args):
        return None

    monkeypatch.setattr(f"dfs.volume.fsck.repair._Repair.{broken}", skip)
    found = 0
    for _, damage in DAMAGES.values():
        state = sound()
        damage(state)
        try:
            after, _ = repaired(state)
        except KeyError, IndexError, AssertionError:
            found += 1
            continue
        found += bool(check(sorted(after.items()), SALT).problems)
    assert found > len(FOR_PEOPLE)


def test_a_file_with_a_dangling_entry_below_it_keeps_its_name():
    state = sound()
    state[name_key(12, b"x")] = items.encode_entries(((b"x", 99, REG),))
    assert repaired(state)[0] == without_orphan(sound())
