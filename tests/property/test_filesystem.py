"""FileSystem on the in-memory cluster matches the POSIX oracle, including errno values."""

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from dfs.base.ids import ROOT_INO
from dfs.client.data.file_table import FileTable
from dfs.client.data.files import Files
from dfs.client.posix import namespace
from dfs.volume import items
from dfs.volume.fsck.check import check
from tests.conftest import run_seeded
from tests.property.filesystem_pair import OPS, Pair, small, volume_items
from tests.support.plugins.pinned import violates
from tests.unit.client.support import PARAMS, VOLUME, filesystem, new_leader

op = st.tuples(
    st.sampled_from([name for name, weight in OPS.items() for _ in range(weight)]),
    small, small, small, small,
)  # fmt: skip
quick = settings(
    max_examples=250,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)


async def run(steps, bits):
    leader = new_leader()
    async with filesystem(leader, hash_bits=bits) as fs:
        pair = Pair(leader, fs)
        for step in steps:
            await pair.step(*step)
        for _, handle in pair.handles:
            await fs.release(handle)
        pair.handles.clear()
        await pair.compare_all(fs)
        async with filesystem(leader, seed=1, hash_bits=bits) as other:
            await other.session.refresh()
            count = await pair.compare_all(other)
            leader.checkpoint(VOLUME)
        async with filesystem(leader, seed=2, hash_bits=bits, mode="ro") as cold:
            await pair.compare_all(cold)
        left = {key[8] for key in volume_items(leader) if key[:8] == bytes(8)}
        assert left <= {items.USAGE}, "orphans were left"
        inodes = [key for key in volume_items(leader) if key[8] == items.INODE]
        assert len(inodes) == count, "inodes that no name leads to"
        check_backlinks(leader, bits)


def check_backlinks(leader, bits):
    """Each file's names are its primary one plus its BACKLINKs, and nothing else."""
    found = volume_items(leader)
    if bits == items.HASH_BITS:
        assert not check(found.items(), PARAMS["salt"]).problems
    places, recorded = {}, {}
    for key, value in found.items():
        ino, kind, _ = items.split_key(key)
        if kind == items.ENTRY:
            for name, child, _ in items.decode_entries(value):
                places.setdefault(child, set()).add((ino, name))
        elif kind == items.BACKLINK:
            for name in items.decode_backlinks(value):
                recorded.setdefault(ino, set()).add((items.suffix_u64(key), name))
    for ino, where in places.items():
        inode = items.Inode.decode(found[items.inode_key(ino)])
        extra = recorded.pop(ino, set())
        assert extra <= where
        assert [p for p, _ in where - extra] == [inode.parent]
        assert inode.kind == items.DIR or inode.nlink == len(where)
    assert not recorded, "backlinks of inodes without names"


# A write ends set-user-ID when it returns.  With so many steps the last commit is still under way at
# the first look, as it is on a slow network.
BEHIND = [
    ("create", 0, 0, 0, 4),
    *[("create", 0, 0, 0, 0)] * 16,
    ("open", 0, 0, 0, 0),
    ("write", 0, 0, 0, 1),
]


# Without a minimum size, lists have about five steps, which is too few for some bugs.
histories = st.lists(op, max_size=40) | st.lists(op, min_size=15, max_size=40)


@quick
@example(BEHIND, 63)
@given(histories, st.sampled_from([63, 63, 2]))
def test_file_system_matches_the_posix_oracle(steps, bits):
    run_seeded(run, steps, bits)


def break_promotion(monkeypatch):
    monkeypatch.setattr(namespace.Namespace, "_promote_backlink", lambda *_: ROOT_INO)


def break_loops(monkeypatch):
    monkeypatch.setattr(namespace.Namespace, "_ancestors", lambda *_: set())


def break_usage(monkeypatch):
    monkeypatch.setattr(namespace.Namespace, "charge", lambda *_, **__: None)


def break_cut(monkeypatch):
    monkeypatch.setattr(Files, "overlay", lambda _, attr: attr)


def break_privileges(monkeypatch):
    real = Files.overlay

    def overlay(self, attr):
        mode = attr.mode
        real(self, attr).mode = mode
        return attr

    monkeypatch.setattr(Files, "overlay", overlay)


def break_orphans(monkeypatch):
    monkeypatch.setattr(FileTable, "is_open", lambda *_: False)


# Each mutant with steps that find it.
d, f = ("mkdir", 1, 0, 0, 0), ("create", 1, 1, 0, 0)
WRITE = ("open", 0, 0, 0, 0), ("write", 0, 0, 0, 2)
MUTANTS = [
    (break_promotion, [d, f, ("link", 2, 0, 0, 0), ("unlink", 1, 1, 0, 0)]),
    (break_loops, [d, ("rename", 1, 0, 0, 1)]),
    (break_usage, [f]),
    (break_cut, [f, *WRITE, ("stat", 0, 0, 0, 0)]),
    (break_privileges, [("create", 1, 1, 0, 4), *WRITE, ("stat", 0, 0, 0, 0)]),
    (break_orphans, [f, ("open", 0, 0, 0, 0), ("unlink", 1, 1, 0, 0), ("stat", 0, 0, 0, 0)]),
]


VIOLATIONS = {
    break_promotion: "check_backlinks: assert not check(",
    break_loops: "instead of EINVAL",
    break_usage: "assert stats.inodes == len(files)",
    break_cut: "attr.nlink, attr.size) == want",
    break_privileges: "assert oct(attr.mode) == oct(node.mode)",
    break_orphans: "[get_attr: raise fs_error(errno.ESTALE",
}


@pytest.mark.parametrize(("mutant", "steps"), MUTANTS, ids=lambda m: getattr(m, "__name__", ""))
def test_file_system_mutants_are_caught(monkeypatch, mutant, steps):
    run_seeded(run, steps, 63)
    mutant(monkeypatch)
    with violates(VIOLATIONS[mutant]):
        run_seeded(run, steps, 63)
