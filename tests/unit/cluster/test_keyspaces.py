"""The catalog of keyspaces."""

from itertools import permutations
from pathlib import Path

import pytest

from dfs.cluster.keyspaces import ACTIVE, CREATING, DROPPING, Keyspace, KeyspaceCatalog
from dfs.errors import Corrupt, WrongVersion

CARTS = Keyspace(b"1" * 8, ACTIVE, b"carts/", "set", "one", 1.5, 1000)
LOCKS = Keyspace(b"2" * 8, CREATING, b"l", "strict", volume="kv-l-32323232")
CHATS = Keyspace(b"4" * 8, ACTIVE, b"chats::", "lww", separator=b"::")
CATALOG = KeyspaceCatalog([LOCKS, CARTS], [b"3" * 8])


def test_the_stored_form_of_a_catalog():
    stored = (Path(__file__).parents[2] / "data" / "keyspaces-1.bin").read_bytes()
    assert CATALOG.encode() == stored
    decoded = KeyspaceCatalog.decode(stored)
    assert (decoded.overlapping(b""), decoded.dropped) == ([CARTS, LOCKS], {b"3" * 8})
    for damaged in (b"", stored[:-1], stored.replace(b"carts", b"darts")):
        with pytest.raises(Corrupt):
            KeyspaceCatalog.decode(damaged)
    with pytest.raises(WrongVersion):
        KeyspaceCatalog.decode(stored.replace(b"S\x01", b"S\x03", 1))


def test_the_stored_form_of_a_catalog_with_an_ordered_keyspace():
    stored = (Path(__file__).parents[2] / "data" / "keyspaces-2.bin").read_bytes()
    assert stored.startswith(b"DFSKEYS\x02")
    assert CATALOG.merge(KeyspaceCatalog([CHATS])).encode() == stored
    decoded = KeyspaceCatalog.decode(stored)
    for catalog in (decoded, KeyspaceCatalog.decode(decoded.encode_for_clients())):
        assert catalog.overlapping(b"") == [CARTS, CHATS, LOCKS]
    assert decoded.encode_for_clients().startswith(b"DFSKEYS\x01")


@pytest.mark.parametrize(
    ("key", "group"),
    [
        (b"chats::a::1::2", b"chats::a::"),
        (b"chats::a:::", b"chats::a::"),
        (b"chats::::1", b"chats::::"),
        (b"chats:::a", b""),
        (b"chats::a:", b""),
        (b"chats::", b""),
    ],
)
def test_a_group_ends_with_the_first_separator_after_the_prefix(key, group):
    assert (CHATS.group_of(key), CHATS.placed_by(key)) == (group, group or key)
    assert CHATS._replace(separator=b"").placed_by(key) == key


def test_a_key_belongs_to_the_keyspace_of_its_prefix():
    found = [CATALOG.find(key) for key in (b"carts/", b"carts/1", b"carts", b"lock", b"")]
    assert found == [CARTS, CARTS, None, LOCKS, None]
    assert CATALOG.overlapping(b"car") == CATALOG.overlapping(b"carts/1") == [CARTS]


def test_catalogs_merge_in_any_order_and_states_only_advance():
    closing = CARTS._replace(state=DROPPING)
    others = KeyspaceCatalog([closing]), KeyspaceCatalog([], [LOCKS.id])
    for a, b, c in permutations((CATALOG, *others)):
        assert a.merge(b).merge(c).overlapping(b"") == [closing]


def test_concurrent_changes_of_different_settings_both_stay():
    changes = CARTS.changed({"ttl": 0.0}, 5), CARTS.changed({"quota": 7}, 5), CARTS
    for order in permutations(changes):
        stored = KeyspaceCatalog.decode(KeyspaceCatalog(order).encode())
        assert stored.find(b"carts/") == CARTS.changed({"ttl": 0.0, "quota": 7}, 5)


def test_the_later_change_of_a_setting_wins_unless_it_is_known_to_be_older():
    killed, later = CARTS.changed({"ttl": 60.0}, 5), CARTS.changed({"ttl": 0.0}, 6)
    assert killed.merge(later) == later.merge(killed) == later
    with_slow_clock = later.changed({"ttl": 9.0}, 1)
    assert later.merge(with_slow_clock).ttl == 9.0
