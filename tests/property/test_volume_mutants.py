"""The checkers of the volume state can fail: each mutant is a mistake that one of them must catch."""

import inspect

import pytest
from hypothesis import HealthCheck, Phase, given, seed, settings

from dfs.volume import conflict_window, extents, overlay, view
from dfs.volume import effects as fx
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees import node, tree, treeedit
from tests.property import extent_model, tree_model, view_model
from tests.support.plugins.pinned import expect_violation

CHECKERS = {
    "canonical": (tree_model.check_canonical, tree_model.HISTORIES),
    "journal": (view_model.check_journal, view_model.JOURNALS),
    "transaction": (view_model.check_transaction, view_model.TRANSACTIONS),
    "window": (view_model.check_changed_since, view_model.WRITES),
    "file": (extent_model.check_file, extent_model.OPERATIONS),
}


def run(name, examples, number):
    """Run a checker's property on the examples of seed `number`, without shrinking."""
    check, strategies = CHECKERS[name]
    names = inspect.signature(check).parameters

    def again(**drawn):
        check(**drawn)

    again = given(**dict(zip(names, strategies, strict=True)))(again)
    again = settings(
        max_examples=examples,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
        report_multiple_bugs=False,
    )(again)
    seed(number)(again)()


def boundary_by_position(salt, level, target=0):
    count = iter(range(1 << 60))
    return lambda key, size: next(count) % 3 == 2


def whole_node_kept(cursor, edits, done, cut, absent, _recut=treeedit._recut):
    """Does not go on into the next node when an edit took the boundary away."""
    last = cursor.last
    cursor_type = type(cursor)
    original = cursor_type.last
    cursor_type.last = lambda self: True
    try:
        return _recut(
            cursor, [e for e in edits if e[0] <= cursor.node.keys[-1] or last()], done, cut, absent
        )
    finally:
        cursor_type.last = original


def range_forgets_the_base(self, start, end):
    for key in self.keys(start, end):
        self.items[key] = (self.seq, None)


def range_keeps_the_overlay(self, start, end):
    self.ranges.setdefault(start[:9], []).append((start, end, self.seq))


def drop_all(self, covered):
    self.clear()


def drop_ranges(self, covered, _drop=overlay.Overlay.drop):
    _drop(self, covered)
    self.ranges = {}


def scan_base_only(self, base, start, end):
    yield from base


def put_over_a_patch(self, key, value):
    self._overlaid().put(key, value)


def last_as_add(value, changes, _patched=fx.patched):
    return _patched(value, [(f, fx.ADD if op == fx.LAST else op, v) for f, op, v in changes])


def patch_creates(target, effects, _apply=fx.apply):
    for e in effects:
        if e[0] == fx.PATCH and target.get(e[1]) is None:
            target.put(e[1], b"\x91\x01")
        _apply(target, (e,))


def no_ranges(self, seq, effects, _record=conflict_window.ConflictWindow.record):
    _record(self, seq, [e for e in effects if e[0] != fx.DELETE_RANGE])


def no_groups(
    self, base, keys, groups=(), _changed_since=conflict_window.ConflictWindow.changed_since
):
    return _changed_since(self, base, keys)


def forgets_the_tail(ino, found, holes, replaced, _cut=extents._cut_out):
    return [e for e in _cut(ino, found, holes, replaced) if e[0] == fx.DELETE]


def chunk_offset_stays(self, start, end, _part=extents.Extent.part):
    return _part(self, start, end)._replace(chunk_offset=self.chunk_offset)


def truncate_keeps_the_last(ino, found, size, _plan=extents.plan_truncate):
    return _plan(ino, [], size)


def local_ranges_hide_nothing(self, key):
    return self.changes[key] if key in self.changes else self.view.get(key)


def local_patch_of_the_view(self, key, changes):
    old = self.view.get(key)
    if old is not None:
        self.changes[key] = fx.patched(old, changes)


FRESH = "assert root == fresh"
STATE = "dict(view.scan())) == state"
RESULT = "assert result == state.get(what)"

# Each row: checker, patched object, attribute, mutant, (seed, failing assertion).
MUTANTS = [
    ("canonical", treeedit, "cutter", boundary_by_position, (1, FRESH)),
    ("canonical", treeedit, "_recut", whole_node_kept, (0, FRESH)),
    ("canonical", treeedit, "_shrink", lambda get_node, root, nodes: root, (0, FRESH)),
    ("journal", overlay.Overlay, "delete_range", range_forgets_the_base, (0, STATE)),
    ("journal", overlay.Overlay, "delete_range", range_keeps_the_overlay, (0, STATE)),
    ("journal", overlay.Overlay, "drop", drop_all, (0, "assert f(view.get, key)")),
    ("journal", overlay.Overlay, "drop", drop_ranges, (0, STATE)),
    ("journal", fx, "patched", last_as_add, (0, STATE)),
    ("journal", fx, "apply", patch_creates, (0, STATE)),
    ("transaction", overlay.Overlay, "merge", scan_base_only, (0, "dict(f.view.scan())) == base")),
    ("transaction", view.Txn, "_change", put_over_a_patch, (0, RESULT)),
    (
        "transaction",
        view.Txn,
        "_apply_patches",
        lambda self, key, own: None,
        (1, "assert result == sorted("),
    ),
    ("transaction", LocalTxn, "get", local_ranges_hide_nothing, (1, RESULT)),
    ("transaction", LocalTxn, "patch", local_patch_of_the_view, (2, "== reference(base, own)")),
    (
        "window",
        conflict_window.ConflictWindow,
        "record",
        no_ranges,
        (0, "changed_since(base, [key], [])"),
    ),
    (
        "window",
        conflict_window.ConflictWindow,
        "changed_since",
        no_groups,
        (0, "changed_since(base, [], [key[:9]])"),
    ),
    ("file", extents, "_cut_out", forgets_the_tail, (0, "assert a.end <= b.offset")),
    ("file", extents.Extent, "part", chunk_offset_stays, (0, "== bytes(self.oracle)")),
    ("file", extents, "plan_truncate", truncate_keeps_the_last, (1, "assert e.end <= self.size")),
]


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize(
    ("checker", "where", "name", "mutant", "pin"),
    MUTANTS,
    ids=lambda v: getattr(v, "__name__", v) if callable(v) or isinstance(v, str) else "",
)
def test_mutant_is_caught(monkeypatch, checker, where, name, mutant, pin):
    monkeypatch.setattr(where, name, mutant)
    expect_violation(lambda number: run(checker, 20, number), *pin)


@pytest.mark.full
@pytest.mark.parametrize("checker", CHECKERS)
def test_checkers_pass_without_a_mutant(checker):
    assert node.cutter is treeedit.cutter
    assert tree.apply is treeedit.apply
    run(checker, 20, 0)
