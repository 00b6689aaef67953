"""A page of a large directory has attributes only if the previous page's names were looked up."""

import pytest

from dfs.fuse.handlers.listing import LARGE, SHARE, LargeListing, LargeListings
from tests.support.plugins.pinned import violates


def names_only(listing, pages):
    """Check a reader that looks no name up."""
    for n in range(pages):
        assert listing.next_page(), n
        listing.shown(100)


def test_a_reader_without_lookups_gets_names_only():
    names_only(LargeListing(7), 5)


def check_reader_with_lookups(listing):
    """Check that a reader gets attributes as long as it looks names up."""
    assert listing.next_page()
    listing.shown(100)
    for n in range(100 // SHARE - 1):
        listing.looked_up(b"%d" % n)
    assert listing.next_page()  # at least one name in four must be looked up
    listing.shown(100)
    for n in range(100 // SHARE):
        listing.looked_up(b"%d" % n)
    for page in range(3):
        assert not listing.next_page()
        listing.shown(1, b"first%d" % page)
        listing.looked_up(b"first%d" % page)
    assert not listing.next_page()
    listing.shown(1, b"first")
    for n in range(100):  # another program creates files meanwhile
        listing.looked_up(b"other%d" % n)
    names_only(listing, 3)


def test_a_reader_gets_attributes_as_long_as_it_looks_names_up():
    check_reader_with_lookups(LargeListing(7))


class AnyLookup(LargeListing):
    """Takes any name for the one that was shown bare."""

    __slots__ = ()

    def looked_up(self, name):
        self._looked += 1


class FirstLookup(LargeListing):
    """A mutant for which one lookup is enough."""

    __slots__ = ()

    def next_page(self):
        self._looked *= SHARE
        return super().next_page()


class Deaf(LargeListing):
    """Never returns attributes."""

    __slots__ = ()

    def looked_up(self, name):
        pass


@pytest.mark.parametrize(
    ("mutant", "violation"),
    [
        (AnyLookup, "names_only: assert listing.next_page()"),
        (FirstLookup, "check_reader_with_lookups: assert listing.next_page()"),
        (Deaf, "check_reader_with_lookups: assert not listing.next_page()"),
    ],
)
def test_mutants_of_the_heuristic_are_detected(mutant, violation):
    with violates(violation):
        check_reader_with_lookups(mutant(7))


def test_readers_of_large_directories_are_distinguished():
    listings = LargeListings()
    listings.begin(1, 7, LARGE)
    assert listings.get(1) is None
    listings.begin(1, 7, LARGE + 1)
    listings.begin(2, 7, LARGE + 1)
    listings.begin(3, 8, LARGE + 1)
    assert len(listings) == 3
    for fh in (1, 2, 3):
        listings.get(fh).next_page()
        listings.get(fh).shown(2)
    listings.looked_up(7, b"x")
    listings.looked_up(9, b"x")
    assert [listings.get(fh).next_page() for fh in (1, 2, 3)] == [False, False, True]
    listings.begin(1, 7, LARGE + 1)  # rewinddir
    assert listings.get(1).next_page()
    for fh in (1, 2, 3, 4):
        listings.end(fh)
    assert (len(listings), listings._by_ino) == (0, {})
