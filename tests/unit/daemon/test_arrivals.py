"""New objects: which are listed for the collector, and which are too young to delete."""

import pytest

from dfs.daemon import arrivals as module
from dfs.daemon.arrivals import ArrivalLog
from dfs.errors import InvalidArgument


class Daemon:
    """A daemon's stored objects and its current GC cycle."""

    def __init__(self, *names, known=0, run=1):
        self.names, self.round = sorted(names), known
        self.restart(run)

    def restart(self, run):
        self.arrivals = ArrivalLog(run, lambda: self.round, self.stored)

    def stored(self, after, limit):
        return [name for name in self.names if name > after][:limit]

    def put(self, *names):
        for name in names:
            self.names = sorted({*self.names, name})
            self.arrivals.note(name)

    def page_through(self, cursor, upto=99, limit=2):
        found = []
        while True:
            cursor, names = self.arrivals.after(cursor, upto, limit)
            if not names:
                return cursor, found
            assert len(names) <= limit
            found += names


def test_all_objects_are_listed_once_and_then_only_new_ones():
    daemon = Daemon(b"a", b"b", b"c", b"d", b"e", known=5)
    cursor, found = daemon.page_through(b"")
    assert found == [b"a", b"b", b"c", b"d", b"e"]
    daemon.put(b"f", b"a", b"g")
    cursor, found = daemon.page_through(cursor)
    assert found == [b"f", b"a", b"g"]  # a put of an existing object is an arrival too
    assert daemon.page_through(cursor) == (cursor, [])


def test_an_arrival_during_the_full_listing_is_not_missed():
    daemon = Daemon(b"b", b"c", b"d", known=5)
    cursor, names = daemon.arrivals.after(b"", 99, 2)
    daemon.put(b"a")  # before the place that was reached
    _, found = daemon.page_through(cursor)
    assert (names, found) == ([b"b", b"c"], [b"d", b"a"])


def test_the_arrivals_of_a_cycle_are_listed_when_it_ends():
    daemon = Daemon(known=5)
    cursor, _ = daemon.page_through(b"")
    daemon.put(b"a", b"b")
    daemon.round = 6
    daemon.put(b"c", b"a")
    cursor, found = daemon.page_through(cursor, upto=5)
    assert found == [b"a", b"b"]
    cursor, found = daemon.page_through(cursor, upto=6)
    assert found == [b"c", b"a"]


def test_a_restart_shows_everything_again():
    daemon = Daemon(b"a", known=5)
    cursor, _ = daemon.page_through(b"")
    daemon.restart(run=2)
    daemon.put(b"b")
    assert daemon.page_through(cursor)[1] == [b"a", b"b"]


def test_recent_objects_are_young_and_after_a_restart_all_are():
    daemon = Daemon(b"a", known=5)
    assert not daemon.arrivals.old(b"a", 5)
    daemon.round = 7
    daemon.put(b"b")
    assert daemon.arrivals.old(b"a", 6)
    assert not daemon.arrivals.old(b"b", 7)
    assert daemon.arrivals.old(b"b", 8)
    cursor, _ = daemon.page_through(b"", upto=7)
    daemon.round = 9
    daemon.page_through(cursor, upto=8)  # the cursor confirms that the collector has examined it
    assert daemon.arrivals.old(b"b", 8)
    daemon.restart(run=2)
    assert not daemon.arrivals.old(b"b", 9)


def test_an_old_collector_cannot_delete_an_object_that_was_put_after_its_cycle():
    """A collector may sleep, or its message be late, while another one has several rounds."""
    daemon = Daemon(b"a", known=5)
    cursor, _ = daemon.page_through(b"", upto=5)
    daemon.round = 7
    daemon.put(b"a")
    daemon.round = 9
    daemon.put(b"b")
    daemon.round = 11
    cursor, found = daemon.page_through(cursor, upto=9)
    assert found == [b"a", b"b"]
    daemon.page_through(cursor, upto=9)
    assert daemon.arrivals.old(b"a", 9)
    assert not daemon.arrivals.old(b"a", 6)  # as of a collector that began its round before 7


def test_too_many_arrivals_cause_a_full_listing(monkeypatch):
    monkeypatch.setattr(module, "MAX_ARRIVALS", 3)
    daemon = Daemon(known=5)
    cursor, _ = daemon.page_through(b"")
    daemon.put(b"a", b"b", b"c", b"d", b"e")
    assert not daemon.arrivals.old(b"a", 5)
    assert daemon.page_through(cursor)[1][:5] == [b"a", b"b", b"c", b"d", b"e"]


def test_before_the_first_cycle_nothing_is_remembered():
    daemon = Daemon(known=0)
    daemon.put(b"a")
    assert daemon.arrivals.old(b"a", 1)
    assert daemon.page_through(b"")[1] == [b"a"]


@pytest.mark.parametrize("cursor", [b"x", b"\x93\x01\x02", b"\x90"])
def test_a_foreign_cursor_is_refused(cursor):
    with pytest.raises(InvalidArgument):
        Daemon().arrivals.after(cursor, 1, 1)
