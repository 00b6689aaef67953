"""A client remembers where it has last seen each directory, in bounded memory."""

from dfs.base.ids import ROOT_INO
from dfs.client.posix.namespace import RENAME_EXCHANGE
from dfs.client.reintegration import known_places
from tests.unit.client.support import filesystem, new_leader


def test_a_long_walk_keeps_its_newest_directories_and_their_ancestors(monkeypatch):
    monkeypatch.setattr(known_places, "MAX_DIRECTORIES", 4)
    places = known_places.KnownPlaces()
    places.note(2, ROOT_INO, b"top")
    for ino in range(3, 100):
        places.note(ino, 2, b"%d" % ino)
    assert places.place_of(2) == (ROOT_INO, b"top")
    assert {2, 98, 99} <= {*filter(places.place_of, range(100))} <= {2, *range(95, 100)}
    places.add_cache({3: (2, b"cached"), 99: (2, b"outdated")}.get)
    assert (places.place_of(3), places.place_of(99)) == ((2, b"cached"), (2, b"99"))


async def test_creations_listings_and_exchanges_show_the_places():
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=2) as other:
        one, two = [(await fs.mkdir(ROOT_INO, name, 0o755)).ino for name in (b"a", b"b")]
        await fs.lookup(one, b".")
        assert fs.known_places.place_of(one) == (ROOT_INO, b"a")
        await fs.rename(ROOT_INO, b"a", ROOT_INO, b"b", RENAME_EXCHANGE)
        await other.list(ROOT_INO)
        for places in fs.known_places, other.known_places:
            assert [*map(places.place_of, (one, two))] == [(ROOT_INO, b"b"), (ROOT_INO, b"a")]
