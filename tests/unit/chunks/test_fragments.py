"""The IDs and the format of fragments, and the recovery from every pattern of losses.

The scheme k+m turns a chunk into a *stripe* of k data and m parity *fragments*, of which any k
restore it. An ID ends in the four bytes (rows, k, m, index), and the stripe's own index is `WHOLE`.
The *redundancy class* of an ID is its last three bytes, a number of copies, or 0 for the cluster's
default. "Sealed" means encrypted.
"""

import subprocess
import sys
from itertools import combinations
from pathlib import Path
from random import Random

import pytest

from dfs.base import ids
from dfs.base.hashing import partition_of
from dfs.base.ids import WHOLE, Scheme, fragment_id, stored_ids
from dfs.chunks import format as chunks
from dfs.chunks import fragments, reed_solomon
from dfs.chunks.format import BLOCK
from dfs.chunks.fragments import FragmentRows
from dfs.errors import ConfigError, Corrupt
from tests.unit.chunks.fragment_samples import SEALER, mixed

DATA = Path(__file__).parents[2] / "data"
SALT = b"sixteen byte id!"
KINDS = {"raw": {"compress": False}, "compressed": {}, "sealed": {"sealer": SEALER}}
GOLDEN_DATA = b"".join((b"block %d " % 7**i * BLOCK)[:BLOCK] for i in range(6)) + bytes(range(99))


def stripe_of(data, scheme, **options):
    """The stripe ID, the fragments and the whole encoded chunk."""
    _, encoded = chunks.encode(data, SALT, **options)
    stripe_id, parts = fragments.split(encoded, scheme)
    return stripe_id, [b"".join(part) for part in parts], b"".join(encoded)


def joined(stripe_id, parts, indexes):
    return fragments.join({i: FragmentRows(parts[i], stripe_id) for i in indexes})


def test_ids_carry_the_redundancy_class():
    scheme = Scheme.parse("4+2")
    stripe_id, *_ = stripe_of(mixed(5 * BLOCK), scheme)
    assert (ids.index_of(stripe_id), ids.rows_of(stripe_id)) == (WHOLE, 2)
    assert [ids.redundancy_of(i) for i in stored_ids(stripe_id)] == [*range(0x40200, 0x40206)]
    for chunk_id in stored_ids(stripe_id):
        assert (ids.scheme_of(chunk_id), ids.whole_id(chunk_id)) == (scheme, stripe_id)
        assert partition_of(chunk_id) == partition_of(stripe_id)
    # An ID with an impossible index, number of rows or scheme counts as an ordinary chunk ID.
    for tail in ((2, 4, 2, 6), (0, 4, 2, 0), (17, 4, 2, 0), (2, 1, 2, 0), (2, 0, 0, 3)):
        assert ids.redundancy_of(stripe_id[:-4] + bytes(tail)) == 0
    copied = ids.with_copies(bytes(32), 5)
    assert (ids.redundancy_of(copied), stored_ids(copied)) == (5, [copied])
    assert ids.redundancy_for(Scheme(8, 4).redundancy(), ids.MIN_STRIPE - 1) == 5


@pytest.mark.parametrize("text", ["", "4", "4+", "1+1", "4+0", "17+2", "4+5", "-4+2", "4+2+1"])
def test_invalid_schemes_are_refused(text):
    with pytest.raises(ValueError, match=r"such as 4\+2"):
        Scheme.parse(text)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("scheme", "size"),
    [
        ("2+1", 2 * BLOCK + 1),
        ("4+2", 1),
        ("4+2", 5 * BLOCK - 7),
        pytest.param("4+2", chunks.MAX_CHUNK, marks=pytest.mark.full),
        pytest.param("2+4", 4 * BLOCK, marks=pytest.mark.full),
        pytest.param("6+3", 11 * BLOCK + 5, marks=pytest.mark.full),
        pytest.param("16+4", 16 * BLOCK, marks=pytest.mark.slow),
    ],
)
def test_every_loss_pattern_is_recovered(scheme, size, kind):
    scheme, data = Scheme.parse(scheme), mixed(size)
    stripe_id, parts, whole = stripe_of(data, scheme, **KINDS[kind])
    assert chunks.decode(whole, stripe_id, SEALER) == data
    for left in combinations(range(scheme.width), scheme.k):
        assert joined(stripe_id, parts, left) == whole
        siblings = [parts[i] for i in reversed(left)]
        for lost in set(range(scheme.width)).difference(left):
            assert fragments.rebuild(fragment_id(stripe_id, lost), siblings) == parts[lost]
    with pytest.raises(Corrupt, match="too few"):
        fragments.rebuild(fragment_id(stripe_id, 0), [parts[1]] * scheme.k)


def test_the_fragments_do_not_depend_on_how_the_data_is_cut():
    data = Random(1).randbytes(5 * BLOCK)
    pieces = [data[at : at + 50_001] for at in range(0, len(data), 50_001)]
    assert stripe_of(pieces, Scheme(4, 2)) == stripe_of(data, Scheme(4, 2))


@pytest.mark.parametrize("kind", ["compressed", "sealed"])
@pytest.mark.parametrize("index", [1, 5])
def test_damage_to_any_byte_is_detected_without_a_key(kind, index):
    stripe_id, parts, _ = stripe_of(GOLDEN_DATA, Scheme(4, 2), **KINDS[kind])
    chunk_id, good = fragment_id(stripe_id, index), parts[index]
    chunks.verify(good, chunk_id)
    damaged = [good + b"\0", parts[0], parts[4]]
    for at, byte in enumerate(good):
        damaged += [good[:at], good[:at] + bytes([byte ^ 1 << at % 8]) + good[at + 1 :]]
    for bad in damaged:
        for check in (chunks.verify, FragmentRows):
            with pytest.raises(Corrupt):
                check(bad, chunk_id)


def test_a_stripe_id_matches_only_one_encoding_of_the_whole_chunk():
    stripe_id, parts, whole = stripe_of(GOLDEN_DATA, Scheme(2, 1))
    _, raw_parts, raw = stripe_of(GOLDEN_DATA, Scheme(2, 1), compress=False)
    first = fragment_id(stripe_id, 0)
    for data, chunk_id in ((raw, stripe_id), (parts[0], stripe_id), (whole, first)):
        with pytest.raises(Corrupt):
            chunks.verify(data, chunk_id)
    with pytest.raises(Corrupt, match="does not match its id"):
        fragments.rebuild(first, [parts[1], raw_parts[2]])


def test_wrong_parity_never_yields_wrong_data(monkeypatch):
    monkeypatch.setattr(reed_solomon, "parity", lambda _, row: [bytes(max(map(len, row)))])
    stripe_id, parts, _ = stripe_of(GOLDEN_DATA, Scheme(2, 1))
    for i, chunk_id in enumerate(stored_ids(stripe_id)):
        with pytest.raises(Corrupt, match="parity is wrong"):
            fragments.rebuild(chunk_id, parts[:i] + parts[i + 1 :])


@pytest.mark.parametrize("version", [3, 4])
def test_golden_fragments(version):
    """Each line has the ID and the content of one fragment."""
    lines = (DATA / f"fragments-v{version}.txt").read_text().splitlines()
    names, parts = zip(*(map(bytes.fromhex, line.split()) for line in lines), strict=True)
    stripe_id = ids.whole_id(names[0])
    assert tuple(stored_ids(stripe_id)) == names
    whole = joined(stripe_id, parts, range(2, 6))
    assert chunks.decode(whole, stripe_id, SEALER) == GOLDEN_DATA
    assert tuple(map(b"".join, fragments.split([whole], Scheme(4, 2))[1])) == parts


def times(a, b):
    """Multiply in GF(2^8) modulo x^8 + x^4 + x^3 + x^2 + 1."""
    product = 0
    for bit in reversed(range(8)):
        product = product << 1 ^ (0x11D if product & 0x80 else 0) ^ (a if b >> bit & 1 else 0)
    return product


@pytest.mark.parametrize("scheme", [Scheme(2, 1), Scheme(4, 2), Scheme(16, 4)])
def test_the_library_uses_the_documented_matrix(scheme):
    identity = [bytes(j) + b"\1" for j in range(scheme.k)]
    for i, row in enumerate(reed_solomon.parity(scheme, identity), scheme.k):
        assert [times(value, i ^ j) for j, value in enumerate(row)] == [1] * scheme.k


def test_a_missing_library_is_explained(monkeypatch):
    monkeypatch.setitem(sys.modules, "pyeclib.ec_iface", None)
    reed_solomon._driver.cache_clear()
    with pytest.raises(ConfigError, match="pip install"):
        stripe_of(b"x", Scheme(2, 1))


@pytest.mark.full
def test_the_library_is_imported_only_when_needed():
    code = "import sys, dfs.client.chunks.client; sys.exit('pyeclib' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
