"""Receipts make the attempts of one call one write."""

from functools import reduce
from itertools import permutations
from pathlib import Path

import pytest

from dfs.base import codec
from dfs.errors import Corrupt, TooManySiblings
from dfs.metadata.kv import readout, receipts
from dfs.metadata.kv.receipts import WriteOrigin
from dfs.metadata.kv.versions import EMPTY, MAX_VALUE, context_after, decode, encode, merge, put

A, B, C = b"actor-a!", b"actor-b!", b"actor-c!"
TAG = b"the call"
FIRST = put(EMPTY, (), A, 1, b"v", WriteOrigin(TAG))
RESENT = put(EMPTY, (), B, 2, b"v", WriteOrigin(TAG, resent=True))
GOLDEN = Path(__file__).parents[3] / "data" / "register-v2.txt"


def values(register):
    return [sibling[2] for sibling in register[1]]


def golden():
    replaced = put(FIRST, (), A, 3, b"w", WriteOrigin(b"the next", replaces=TAG))
    return {
        "resent": encode(merge(FIRST, RESENT)).hex(),
        "replaced": encode(replaced).hex(),
        "context": context_after(FIRST, b"", b"other", TAG, (A, 2)).hex(),
    }


def test_the_stored_format_is_stable():
    lines = dict(line.split() for line in GOLDEN.read_text().splitlines())
    assert golden() == lines
    assert decode(bytes.fromhex(lines["resent"])) == merge(FIRST, RESENT)


def test_equal_values_of_two_calls_are_a_conflict_but_those_of_one_call_are_not():
    attempts = merge(FIRST, RESENT)
    assert readout.of_plain_key(attempts).calls == ()
    both = put(attempts, (), C, 3, b"v", WriteOrigin(b"another!"))
    assert len(readout.of_plain_key(both).calls) == 2
    assert context_after(both, b"", b"v", b"another!", (C, 3)) == b"\x02another!"


@pytest.mark.parametrize("seen", [FIRST, RESENT])
def test_deleting_either_attempt_deletes_both_in_any_order_of_merges(seen):
    deleted = put(EMPTY, seen[0], C, 3, None)
    (merged,) = {reduce(merge, order) for order in permutations((FIRST, RESENT, deleted))}
    assert values(merged) == []


def test_another_call_with_the_same_value_survives():
    other = put(EMPTY, (), B, 2, b"v", WriteOrigin(b"another!"))
    assert values(merge(put(FIRST, FIRST[0], A, 3, None), other)) == [b"v"]


def test_receipts_are_bounded_and_that_of_a_resend_outlasts_many_writes():
    register = RESENT
    for hlc in range(3, 500):
        register = put(register, register[0], B, hlc, b"new", WriteOrigin(hlc.to_bytes(8)))
    assert len(encode(register)) < receipts.FIRST_COUNT * receipts.SIZE + 100
    register = put(register, register[0], B, 86400 * 10**6, b"new", WriteOrigin(b"next day"))
    assert len(encode(register)) < receipts.FIRST_COUNT * receipts.SIZE + 100
    assert values(merge(register, FIRST)) == [b"new"]


def test_a_sibling_keeps_its_receipt_at_any_age():
    register = put(FIRST, (), A, 10**15, b"other", WriteOrigin(b"much old"))
    assert values(merge(register, put(RESENT, RESENT[0], B, 3, None))) == [b"other"]


def test_a_resend_of_a_large_value_fits_beside_its_first_attempt():
    large = bytes(MAX_VALUE)
    first = put(EMPTY, (), A, 1, large, WriteOrigin(TAG))
    assert len(put(first, (), B, 2, large, WriteOrigin(TAG, resent=True))[1]) == 2
    with pytest.raises(TooManySiblings):
        put(first, (), B, 2, large, WriteOrigin(b"another!"))


@pytest.mark.parametrize(
    "logs",
    [(), 7, ((A, 2, b"", b""),), ((A, 1, b"short", b""),), ((A, 1, b""),), ((A, 1, b"", b""),) * 2],
)
def test_malformed_receipts_are_refused(logs):
    with pytest.raises(Corrupt):
        decode(b"\x02" + codec.pack((((A, 1),), (), logs)))
