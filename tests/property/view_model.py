"""Checks that compare views and transactions with a dict, and their strategies."""

from hypothesis import strategies as st

from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees import tree
from dfs.volume.trees.checkpoint import build_checkpoint
from dfs.volume.trees.node import Missing
from dfs.volume.view import NodeCache, View
from tests.property.journal_strategies import (
    HOT,
    INOS,
    KEYS,
    TARGET,
    batch,
    entry,
    keys,
    ranges,
    reference,
)

SALT = b"s" * 16
GROUPS = [items.group(i, t) for i in INOS for t in (items.INODE, items.ENTRY, items.EXTENT)]
JOURNALS = (st.lists(batch, min_size=1, max_size=12), st.data())
TRANSACTIONS = (batch, batch, batch, st.data())
WRITES = (st.lists(batch, max_size=8), st.integers(0, 9))


class Fetching:
    """A view with a cold cache, and the store behind it."""

    def __init__(self):
        self.blobs = {}
        self.view = View(NodeCache(), b"", 0, SALT)
        self.fetched = 0

    def __call__(self, call, *args):
        before = self.view.seq
        while True:
            try:
                return call(*args)
            except Missing as e:
                wanted = e.hashes
            assert self.view.seq == before  # nothing applied
            assert not any(name in self.view.nodes for name in wanted)
            self.view.nodes.add({name: self.blobs[name] for name in wanted})
            self.fetched += len(wanted)

    def checkpoint(self, root, wanted):
        cache = NodeCache()
        while True:
            try:
                root, new = build_checkpoint(cache.get, root, SALT, wanted, TARGET)
                break
            except Missing as e:
                cache.add({h: self.blobs[h] for h in e.hashes})
        self.blobs.update(new)
        return root


def check_journal(journal, data):
    f = Fetching()
    view = f.view
    states = [{}]
    for wanted in journal:
        states.append(reference(states[-1], wanted))
    roots = {0: b""}
    for seq, wanted in enumerate(journal, 1):
        before = f(lambda: dict(view.scan()))
        changed = f(view.apply_entry, seq, entry(wanted))
        state = states[seq]
        assert f(lambda: dict(view.scan())) == state
        for key in before.keys() | state.keys():
            if before.get(key) != state.get(key):
                assert key in changed or key[:9] in changed
        if data.draw(st.booleans()):
            covered = data.draw(st.integers(view.root_seq, seq))
            root = roots[view.root_seq]
            root = f.checkpoint(root, [e for b in journal[view.root_seq : covered] for e in b])
            assert root == tree.build(sorted(states[covered].items()), SALT, TARGET)[0]
            roots[covered] = root
            view.nodes.clear()
            view.rebase(root, covered)
            assert view.root_seq == covered
        for key in data.draw(st.lists(keys, max_size=6)):
            assert f(view.get, key) == state.get(key)
        start, end = data.draw(ranges())
        got = f(lambda: view.begin().scan_range(start, end))  # noqa: B023 - called at once
        assert got == sorted((k, v) for k, v in state.items() if start <= k < end)


def check_transaction(in_tree, in_overlay, own, data):
    f = Fetching()
    begin = data.draw(st.sampled_from([View.begin, LocalTxn]))
    f.view.reset(f.checkpoint(b"", in_tree), 1)
    f(f.view.apply_entry, 2, entry(in_overlay))
    base = reference(reference({}, in_tree), in_overlay)
    touched = st.sampled_from([e[1] for e in own if e[0] != fx.DELETE_RANGE] + HOT)
    reads = data.draw(st.lists(st.tuples(st.integers(0, len(own)), touched), max_size=8))
    scans = data.draw(st.lists(st.tuples(st.integers(0, len(own)), ranges()), max_size=3))

    def operation():
        txn = begin(f.view)
        seen = []
        for i in range(len(own) + 1):
            seen += [(i, key, txn.get(key)) for at, key in reads if at == i]
            seen += [(i, span, txn.scan_range(*span)) for at, span in scans if at == i]
            if i < len(own):
                txn.extend(own[i : i + 1])
        return txn, seen

    txn, seen = f(operation)
    judged = begin is not LocalTxn
    for i, what, result in seen:
        state = reference(base, own[:i])
        if isinstance(what, bytes):
            assert result == state.get(what)
            assert not judged or what in txn.keys
        else:
            assert result == sorted((k, v) for k, v in state.items() if what[0] <= k < what[1])
            assert not judged or what[0][:9] in txn.groups
    if not judged:
        assert f(lambda: dict(f.view.scan())) == base  # the view is untouched
        f.view.commit_local(txn.changes, txn.ranges, 1)
        assert f(lambda: dict(f.view.scan())) == reference(base, own)
        return
    kept = [e for e in own if e[0] != fx.DELETE_RANGE or e[1] < e[2]]
    assert txn.effects == kept
    assert txn.base == 2
    assert f(lambda: dict(f.view.scan())) == base  # the view is untouched
    f(f.view.apply_entry, 3, entry(tuple(txn.effects)))
    assert f(lambda: dict(f.view.scan())) == reference(base, own)


def check_changed_since(journal, base):
    """Whatever changed a value, except by ADD and LAST, is reported, for its key and its group."""
    f = Fetching()
    state, base = {}, min(base, len(journal))
    changed = set()
    for seq, wanted in enumerate(journal, 1):
        for e in wanted:
            new = reference(state, (e,))
            quiet = e[0] == fx.PATCH and not any(c[1] == fx.SET for c in e[2])
            if seq > base and not quiet:
                changed |= {k for k in new.keys() | state.keys() if new.get(k) != state.get(k)}
            state = new
        f(f.view.apply_entry, seq, entry(wanted))
    for key in changed:
        assert f.view.changed_since(base, [key], [])
        assert f.view.changed_since(base, [], [key[:9]])
    if not any(wanted for wanted in journal[base:]):
        assert not f.view.changed_since(base, KEYS, GROUPS)
    assert not f.view.changed_since(len(journal), KEYS, GROUPS)
