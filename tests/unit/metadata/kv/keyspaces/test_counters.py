"""Resets, expiry and request IDs of counters, on registers that meet in any order.

A *register* is one replica's immutable state of a key. It has a version vector and *siblings*, the
concurrent writes (actor, hlc, value). An *actor* is a replica that writes, an hlc is a time of its
hybrid logical clock, and the two form the write's *dot*. "Beside" means concurrent with.

`c.add(register, actor, amount)` returns the register after an increment, so two calls on the same
register are concurrent. `ttl` is a time to live that the caller names, and `default` is that of the
keyspace. `c.delete(register, actor, read)` removes the increments that the register `read`
contains. `c.total` is None for an absent counter. The time starts at 1, and `may_mark = False`
selects the format of release 0.4.
"""

from functools import reduce
from itertools import count, permutations
from pathlib import Path

import pytest

from dfs.base.codec import pack
from dfs.cluster.keyspaces import (
    ACTIVE,
    COUNTER,
    DELETE,
    INCREMENT,
    REQUEST_ID_AGE,
    REQUEST_IDS,
    Keyspace,
)
from dfs.errors import Corrupt, InvalidArgument
from dfs.metadata.kv import readout, versions
from dfs.metadata.kv.keyspaces import counters, datatypes, increment_ids
from dfs.metadata.kv.keyspaces.datatypes import NEVER, KeyspaceWrite
from dfs.metadata.kv.receipts import WriteOrigin, tag_of
from dfs.metadata.kv.versions import EMPTY, decode, encode, merge

A, B, C = b"actor-a!", b"actor-b!", b"actor-c!"
KEYSPACE = Keyspace(bytes(8), ACTIVE, b"k/", COUNTER)
GOLDEN = Path(__file__).parents[4] / "data" / "register-v3.txt"
OLD = 1_000_000  # an earlier total, which is large so that it stands out in a sum


class Counting:
    """Writes to registers. `now` is the time for expiry, and `hlcs` that of the dots."""

    def __init__(self):
        self.now, self.hlcs, self.may_mark = 1, count(1), True

    def settled(self, register):
        return datatypes.settle(COUNTER, register, self.now)

    def apply(self, own, actor, operation, operands, context=b"", **fields):
        totals, vector = counters.split_context(context)
        write = KeyspaceWrite(KEYSPACE, operation, operands, self.now, totals=totals, **fields)
        write, seen = write._replace(may_mark=self.may_mark), versions.decode_context(vector)
        tick = self.hlcs.__next__
        return datatypes.apply(write, self.settled(own), seen, WriteOrigin(), actor, tick)

    def add(self, own, actor, amount, *, ttl=None, default=NEVER, request=b""):
        fields = {"expires": min(self.now + (ttl or default), NEVER), "names_ttl": bool(ttl)}
        tag = request and tag_of(request)
        return self.apply(own, actor, INCREMENT, (b"%d" % amount,), request_tag=tag, **fields)

    def delete(self, own, actor, read):
        return self.apply(own, actor, DELETE, (), self.read(read).context)

    def read(self, register):
        return readout.of_typed_key(COUNTER, self.settled(register))

    def total(self, *registers):
        """The value after the registers have met, which must not depend on their order.

        Nor must it matter whether they have expired before they met.
        """
        orders = permutations(map(self.settled, registers))
        (merged,) = {encode(reduce(merge, order)) for order in orders}
        values = self.read(decode(merged)).values
        assert self.read(reduce(merge, registers)).values == values
        return next(map(int, values), None)


@pytest.fixture
def c():
    return Counting()


def golden():
    c = Counting()
    counted = c.add(c.add(EMPTY, A, 5, default=100), B, -7, ttl=10, request=b"id")
    registers = {"counted": counted, "deleted": c.delete(counted, C, counted)}
    context = c.read(counted).context
    c.now = 20
    registers["expired"] = c.settled(counted)
    return {name: encode(register) for name, register in registers.items()} | {"context": context}


def test_the_stored_format_is_stable():
    lines = dict(line.split() for line in GOLDEN.read_text().splitlines())
    assert golden() == {name: bytes.fromhex(text) for name, text in lines.items()}


@pytest.mark.parametrize("deleter", [A, B, C])
def test_only_the_increments_beside_a_delete_remain(c, deleter):
    read = c.add(c.add(EMPTY, A, OLD), B, OLD)
    on = {A: c.add(c.add(read, A, 1), A, 2), B: c.add(read, B, -8), C: EMPTY}
    on[deleter] = c.delete(on[deleter], deleter, read)
    assert c.total(*on.values()) == -5
    assert c.total(c.add(reduce(merge, on.values()), A, 100), *on.values()) == 95


def test_a_late_tombstone_does_not_affect_a_counter_that_began_after_its_purge(c):
    old = c.add(EMPTY, A, OLD)
    tombstone = c.delete(old, B, old)
    assert versions.is_tombstone(tombstone)
    assert counters.guards_reset(tombstone, c.now)
    assert c.total(c.add(EMPTY, A, 1), tombstone) == 1


def test_a_time_to_live_overrides_the_default_and_never_postpones_the_expiry(c):
    register = c.add(EMPTY, A, 1, ttl=100, default=10)
    c.now = 5
    for ttl, expires in ((None, 101), (100, 101), (NEVER, 101), (2, 7), (10, 7)):
        register = c.add(register, B, 1, ttl=ttl, default=10)
        assert c.read(register).expires == (expires,)
    c.now = 7
    assert c.total(register) is None
    assert c.read(c.add(register, A, 1, ttl=100)).expires == (107,)


def test_an_expired_total_does_not_return_from_a_side_that_knows_no_expiry(c):
    old = c.add(EMPTY, A, OLD)
    shortened = c.add(old, B, 1, ttl=10)
    c.now = 50
    cut_off = c.add(old, A, 2)
    assert c.total(shortened, cut_off) == 2
    again = c.add(shortened, B, 4, default=10)
    assert c.total(again, cut_off) == 6
    c.now = 100
    assert c.total(again, cut_off) == 2
    assert counters.guards_reset(c.settled(again), c.now)


def test_the_next_increment_extends_a_time_to_live_to_the_increments_beside_it(c):
    old = c.add(EMPTY, A, OLD)
    merged = merge(c.add(old, A, 2), c.add(EMPTY, B, 1, ttl=10))
    assert c.read(merged).expires == (11,)
    later = c.add(merged, C, 4)
    c.now = 50
    assert c.total(old, later) is None


def test_the_default_of_a_second_creation_does_not_end_the_counter(c):
    old, second = c.add(EMPTY, A, OLD, ttl=NEVER), c.add(EMPTY, B, 5, default=10)
    later = c.add(merge(old, second), B, 1, default=10)
    c.now = 50
    assert c.total(later) == c.total(later, old, second) == OLD + 1


def test_the_time_to_live_of_a_deleted_counter_does_not_end_the_next_one(c):
    old = c.add(EMPTY, A, 1, ttl=10)
    imported = c.add(c.delete(old, B, old), B, OLD, ttl=100)
    later = c.add(merge(imported, c.add(old, A, 2, ttl=10)), C, 4)
    assert c.read(later).expires == (101,)
    c.now = 50
    assert c.total(later, old) == OLD + 4


def test_a_lone_increment_lives_as_long_as_its_counter(c):
    old, lone = c.add(EMPTY, A, 10, ttl=NEVER), c.add(EMPTY, B, 5, default=10)
    joined = counters.joining(lone, old, c.now)
    assert counters.joining(joined, old, c.now) == joined
    c.now = 50
    assert c.total(old, joined) == 15
    read = merge(old, joined)
    assert c.total(c.add(joined, B, 1), c.delete(read, C, read)) == 1


def test_no_other_copy_gets_a_later_expiry_in_a_handover(c):
    first = c.add(EMPTY, C, 1, default=10)
    old = c.add(EMPTY, A, 10, ttl=NEVER)
    lone, named = c.add(EMPTY, B, 5, default=10), c.add(EMPTY, B, 5, ttl=10)
    for copy, known, now in (
        (first, old, 1),  # the older counter
        (named, old, 1),
        (lone, merge(old, lone), 1),
        (lone, old, 11),
        (lone, EMPTY, 1),
        (c.delete(lone, B, lone), old, 1),
    ):
        assert counters.joining(copy, known, now) == copy


@pytest.mark.parametrize("ttl", [None, 100])
def test_a_counter_that_begins_after_an_expiry_does_not_end_with_it(c, ttl):
    old = c.add(EMPTY, A, OLD, ttl=10)
    c.now = 50
    assert c.total(old, c.add(EMPTY, B, 1, ttl=ttl)) == 1
    expired = c.settled(old)
    c.now = 9  # The next coordinator's clock is behind.
    new = c.add(merge(c.add(expired, B, 1, ttl=ttl), c.add(old, A, 2)), B, 4)
    c.now = 50
    assert c.total(new) == 5


def test_the_expiry_of_deleted_increments_does_not_end_the_others(c):
    old, beside = c.add(EMPTY, A, OLD, ttl=10), c.add(EMPTY, B, 1)
    deleted = c.delete(old, A, old)
    c.now = 50
    assert c.total(old, deleted, beside) == 1


def test_a_stale_copy_of_an_expired_window_does_not_end_the_next_one(c):
    first, lone = c.add(EMPTY, A, 1, default=10), c.add(EMPTY, B, 2, default=20)
    c.now = 25
    second = c.add(merge(first, lone), A, 4, default=20)
    c.now = 30
    assert c.total(second, lone) == 4
    assert c.total(merge(merge(first, lone), second)) == 4


def test_an_expired_repeat_does_not_cancel_the_increment(c):
    counted = c.add(c.add(EMPTY, A, 100, ttl=NEVER), A, 7, request=b"id")
    repeat = c.add(EMPTY, B, 7, default=10, request=b"id")
    for c.now in (20, 50):
        assert c.total(counted, repeat) == 107
        repeat = c.add(repeat, B, 0, default=10)


def test_a_repeat_does_not_bring_back_an_expired_increment(c):
    counted = c.add(EMPTY, A, 7, ttl=10, request=b"id")
    c.now = 50
    assert c.total(counted, c.add(EMPTY, B, 7, request=b"id")) == 0


def test_an_expiry_delays_the_purge_only_until_the_one_that_it_has_replaced(c):
    ordinary = c.add(c.add(EMPTY, A, 1, default=10), B, 1, ttl=20)
    shortened = c.add(c.add(c.add(EMPTY, A, 1, default=100), B, 1, ttl=20), B, 1, ttl=10)
    c.now = 50
    assert not counters.guards_reset(c.settled(ordinary), 50)
    assert counters.guards_reset(c.settled(shortened), 100)
    assert not counters.guards_reset(c.settled(shortened), 101)


def test_a_request_id_counts_once_also_after_a_delete_and_refuses_another_amount(c):
    once = c.add(EMPTY, A, 5, request=b"id")
    for register in (once, c.delete(once, B, once)):
        assert c.add(register, C, 5, request=b"id") == register
        with pytest.raises(InvalidArgument, match="already used to add 5 to this counter"):
            c.add(register, C, 6, request=b"id")


def test_different_amounts_with_one_id_on_two_sides_both_count(c):
    assert c.total(c.add(EMPTY, A, 5, request=b"id"), c.add(EMPTY, B, 6, request=b"id")) == 11


def test_a_repeat_on_the_other_side_counts_once_long_after_the_sides_have_met(c, monkeypatch):
    monkeypatch.setattr(increment_ids, "REQUEST_IDS", 3)
    monkeypatch.setattr(increment_ids, "MAX_SURPLUS", 2)
    register = EMPTY
    for n in range(20):
        register = merge(*(c.add(register, actor, 1, request=b"%d" % n) for actor in (A, B)))
        assert c.total(register) == n + 1
    size = len(encode(register))
    for n in range(20, 40):
        register = c.add(register, (A, B)[n // 30], 1, request=b"%d" % n)
        assert c.total(register) == n + 1
    assert len(encode(register)) < 2 * size < 1000


@pytest.mark.parametrize("seen", [0, 1])
def test_a_delete_that_has_seen_one_attempt_removes_the_other(c, seen):
    attempts = [c.add(EMPTY, actor, 5, request=b"id") for actor in (A, B)]
    assert c.total(*attempts, c.delete(EMPTY, C, attempts[seen])) == 0


def test_request_ids_are_remembered_up_to_their_limits(c):
    register = EMPTY
    for n in range(REQUEST_IDS + 1):
        register = c.add(register, A, 1, request=b"%d" % n)
    assert c.add(register, A, 1, request=b"1") == register
    assert c.add(register, A, 1, request=b"0") != register
    c.hlcs = count(int(REQUEST_ID_AGE * 1e6) + 2 * REQUEST_IDS)
    assert len(encode(c.add(register, A, 1, request=b"late"))) < 200


def test_a_counter_of_release_04_keeps_its_value_and_can_be_reset(c):
    c.may_mark = False
    old = c.add(c.add(c.add(EMPTY, A, OLD), B, 20), A, 3)
    never = NEVER.to_bytes(8)
    assert old == (((A, 3), (B, 2)), ((A, 3, never + b"1000003"), (B, 2, never + b"20")))
    assert (c.read(old).context[0], encode(c.delete(old, C, old))[0]) == (1, 1)
    c.may_mark = True
    new = c.add(old, A, 100)
    assert c.total(old, new, c.add(old, B, 400)) == OLD + 523
    assert c.total(new, c.delete(EMPTY, C, old)) == 100


def test_a_counter_of_release_04_keeps_its_window_until_the_format_changes(c):
    c.may_mark = False
    old = c.add(c.add(EMPTY, A, OLD, ttl=100), B, 1, ttl=10)
    assert c.read(old).expires == (101,)
    c.may_mark = True
    shortened = c.add(old, C, 2, ttl=10)
    c.now = 50
    assert c.total(old, shortened) is None


def test_restored_siblings_count_each_run_once_and_can_be_reset_or_expire(c):
    old = c.add(EMPTY, A, OLD, default=10)
    siblings = merge(c.add(old, A, 1), c.add(old, B, 2))[1]
    again = c.add(EMPTY, A, 7)
    restored = [
        counters.as_new_write((b"restore%d" % n, next(c.hlcs), value), again)
        for n, (_, _, value) in enumerate(siblings)
    ]
    assert c.total(c.delete(again, A, again), *restored) == OLD + 3
    read = merge(*restored)
    assert c.total(c.add(read, B, 4), c.delete(read, C, read)) == 4
    c.now = 50
    assert c.total(read) is None


def test_a_restored_sibling_adds_only_what_the_live_counter_lacks(c):
    old = c.add(EMPTY, A, OLD)
    doubted = c.add(c.add(old, A, 1), C, 20)
    live = merge(c.add(old, B, 5), (doubted[0], ()))  # The handover has left the vector.
    restored = counters.as_new_write((b"restored", next(c.hlcs), doubted[1][0][2]), live)
    assert c.total(live, restored) == OLD + 26
    read = merge(live, restored)
    assert c.total(c.add(read, B, 4), c.delete(read, C, read)) == 4


@pytest.mark.parametrize("body", [b"", pack(1), pack((b"", ((A, b"x"),))), pack((b"", ((A, 1),)))])
def test_a_damaged_context_is_refused(body):
    with pytest.raises(InvalidArgument, match="damaged context"):
        counters.split_context(b"\x03" + body)


@pytest.mark.parametrize("marks", [(), ((A, 9, 1, b""),), ((A, 0, 2, b""),), ((A, 0, 1, b""),) * 2])
def test_malformed_marks_are_corrupt(marks):
    with pytest.raises(Corrupt):
        decode(b"\x03" + pack((((A, 1),), (), (), marks)))
