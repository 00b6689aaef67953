"""Registers: limits, what contexts supersede, and the format on disk.

The third argument of `put` is the actor. The second is its *context*: a version vector of the writes
that it has seen, and therefore replaces. A value of None deletes.
"""

from pathlib import Path

import pytest

from dfs.base import codec
from dfs.errors import Corrupt, InvalidArgument, TooManySiblings
from dfs.metadata.kv import versions
from dfs.metadata.kv.versions import (
    EMPTY,
    MAX_HLC,
    decode,
    decode_context,
    encode,
    encode_context,
    merge,
    put,
)
from tests.support.protocol.registers import first_write, siblings_of, values_of, vector_of

A, B = b"actor-a!", b"actor-b!"
GOLDEN = Path(__file__).parents[3] / "data" / "register-v1.txt"


def golden():
    first = first_write(A, hlc=1_700_000_000_000_000, value=b"first")
    both = merge(first, first_write(B, hlc=1_700_000_000_000_001, value=b"second"))
    deleted = put(both, vector_of(both), A, hlc=1_700_000_000_000_002, value=None)
    return {"one": first, "siblings": both, "tombstone": deleted}


def test_the_stored_format_is_unchanged():
    lines = dict(line.split() for line in GOLDEN.read_text().splitlines())
    for name, register in golden().items():
        assert encode(register).hex() == lines[name]
        assert decode(bytes.fromhex(lines[name])) == register
    assert encode_context(vector_of(golden()["siblings"])).hex() == lines["context"]


def test_a_put_supersedes_what_its_context_covers_and_nothing_else():
    register = put(first_write(A, hlc=1, value=b"1"), (), A, hlc=2, value=b"2")
    assert values_of(register) == [b"2", b"1"]  # newest first
    register = put(register, ((A, 1),), A, hlc=3, value=b"3")
    assert values_of(register) == [b"3", b"2"]
    register = put(register, ((A, 3), (B, 7)), B, hlc=8, value=None)
    assert register == (((A, 3), (B, 8)), ())


def test_an_old_copy_does_not_restore_a_deleted_value():
    old = first_write(A, hlc=1, value=b"1")
    deleted = put(old, vector_of(old), B, hlc=2, value=None)
    assert merge(deleted, old) == deleted == merge(old, deleted)


def test_the_number_of_siblings_is_limited():
    register = EMPTY
    for i in range(32):
        register = put(register, (), A, hlc=i + 1, value=b"")
    with pytest.raises(TooManySiblings, match="32 concurrent values"):
        put(register, (), A, hlc=33, value=b"")
    assert len(siblings_of(put(register, vector_of(register), A, hlc=33, value=b""))) == 1
    deleted = put(register, (), A, hlc=33, value=None)
    assert siblings_of(deleted) == siblings_of(register)  # a delete never makes more
    other = first_write(B, hlc=1, value=b"")
    assert len(siblings_of(merge(register, other))) == 33  # a merge never refuses


def test_the_size_of_siblings_is_limited_unless_there_is_one():
    big = bytes(versions.MAX_VALUE)
    register = first_write(A, hlc=1, value=big)
    with pytest.raises(TooManySiblings, match="bytes"):
        put(register, (), A, hlc=2, value=b"x")
    assert values_of(put(register, vector_of(register), A, hlc=2, value=big))[0] == big


@pytest.mark.parametrize(
    "body",
    [
        # A valid body is (((actor, hlc), ...), ((actor, hlc, value), ...)): vector and siblings.
        ((), ()),  # an empty vector
        (((A, 1), (A, 2)), ()),  # an actor twice
        (((B, 1), (A, 1)), ()),  # actors out of order
        (((A, 0),), ()),  # a time too low
        (((A, MAX_HLC + 1),), ()),  # a time too high
        (((b"short", 1),), ()),  # an actor of the wrong length
        (((A, 1),), ((A, 2, b""),)),  # a sibling that the vector does not cover
        (((A, 2),), ((A, 1, b""), (A, 2, b""))),  # siblings out of order
        (((A, 2),), ((A, 2, b""), (A, 2, b""))),  # a sibling twice
        (((A, 1),), ((A, 1, "text"),)),  # a value that is not bytes
        (((A, 1),),),  # no field for siblings
        7,
    ],
)
def test_malformed_registers_are_refused(body):
    with pytest.raises(Corrupt):
        decode(b"\x01" + codec.pack(body))


def test_another_format_is_refused_by_name():
    with pytest.raises(Corrupt, match="not a KV entry in a known format"):
        decode(b"\x04" + encode(golden()["one"])[1:])


def test_contexts():
    vector = vector_of(golden()["siblings"])
    assert decode_context(encode_context(vector)) == vector
    assert decode_context(b"") == ()
    assert encode_context(()) == b""
    for bad in (b"\x02", b"\x01", b"\x01\x07", "text", None, encode_context(vector) + b"x"):
        with pytest.raises(InvalidArgument, match="context"):
            decode_context(bad)
