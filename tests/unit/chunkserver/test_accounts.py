"""Limits on the unreferenced chunks that each user may store."""

import pytest

from dfs.auth.grants import Grants
from dfs.chunkserver import accounts
from dfs.chunkserver.accounts import (
    CHARGE_LIFETIME,
    ENFORCE_FOR,
    MIN_CHARGE,
    MIN_LIMIT,
    UserAccounts,
)
from dfs.errors import DiskFull

ALICE, BOB = Grants(b"a1", user="alice"), Grants(b"b1", user="bob")
MIB = 1 << 20


class Server:
    """A chunk store with accounts that the collector has just read."""

    def __init__(self, room=4 * MIN_LIMIT):
        self.now, self.room, self.held, self.hurried = 0.0, room, set(), 0
        self.accounts = UserAccounts(
            lambda: self.now, lambda: self.room, self.held.__contains__, self.hurry
        )
        self.accounts.page_for_gc(0, 10)

    def hurry(self):
        self.hurried += 1

    def put(self, user, name, size=64 * MIB):
        new = name not in self.held
        self.accounts.check(user, name, size)
        self.held.add(name)
        self.room -= size * new
        self.accounts.add(user, name, size, new=new)

    def fill(self, user):
        """Put chunks until one is refused, and return the number of bytes stored."""
        before = self.room
        with pytest.raises(DiskFull, match=f"user {user.user} has") as caught:
            self._put_many(user)
        assert caught.value.details == (accounts.RETRY_AFTER,)
        return before - self.room

    def _put_many(self, user):
        for n in range(1000):
            self.put(user, user.credential + b"%d" % n)


def test_a_user_takes_no_more_space_than_remains_for_others():
    server = Server(16 * MIN_LIMIT)
    assert server.fill(ALICE) == 8 * MIN_LIMIT
    assert server.fill(BOB) == 4 * MIN_LIMIT
    assert server.hurried
    server.room = 0
    server.put(Grants(b"c1"), b"c", MIN_LIMIT)  # the disk itself refuses where nothing is left


def test_referenced_or_deleted_chunks_are_no_longer_charged():
    server = Server()
    server.fill(ALICE)
    _, found = server.accounts.page_for_gc(0, 100)
    names = [name for name, _ in found]
    assert len(names) == 2 * MIN_LIMIT // (64 * MIB)
    assert all(hurry for _, hurry in found)
    server.accounts.release([*names[1:], b"unknown"])
    server.room = 4 * MIN_LIMIT
    assert server.accounts.page_for_gc(0, 100) == (1, [(names[0], False)])
    server.put(ALICE, b"more")


def test_the_collector_reads_accounts_in_pages():
    server = Server()
    for n in range(5):
        server.put(ALICE, b"%d" % n)
    at, first = server.accounts.page_for_gc(0, 3)
    server.accounts.release([b"0", b"4"])
    server.put(ALICE, b"new")
    after, second = server.accounts.page_for_gc(at, 3)
    assert [name for name, _ in (*first, *second)] == [b"0", b"1", b"2", b"3"]
    assert server.accounts.page_for_gc(after, 3) == (after, [])


def test_a_user_over_the_limit_cannot_renew_chunks():
    server = Server()
    server.put(ALICE, b"early")
    server.put(ALICE, b"early")
    server.put(BOB, b"bobs")
    server.fill(ALICE)
    server.room = MIN_LIMIT // 2
    for user in (ALICE, BOB):  # for any caller
        with pytest.raises(DiskFull):
            server.put(user, b"early")
    server.put(ALICE, b"bobs")


def test_renewed_garbage_is_charged_to_the_renewing_user():
    server = Server()
    server.held.add(b"old")
    server.put(ALICE, b"old")
    assert server.accounts.page_for_gc(0, 10)[1] == []
    server.accounts.note_spared([b"old"])
    server.put(ALICE, b"old")
    server.accounts.note_spared([b"old"])
    assert server.accounts.page_for_gc(0, 10)[1] == [(b"old", False)]
    server.accounts.release([b"old"])
    server.put(ALICE, b"old")
    assert server.accounts.page_for_gc(0, 10)[1] == []


def test_small_chunks_count_for_the_memory_that_they_take(monkeypatch):
    monkeypatch.setattr(accounts, "MIN_LIMIT", 10 * MIN_CHARGE)
    server = Server(0)
    for n in range(10):
        server.put(ALICE, b"%d" % n, 1)
    with pytest.raises(DiskFull):
        server.put(ALICE, b"one more", 1)


def test_chunks_that_were_handed_over_stay_charged_for_a_day():
    server = Server()
    server.put(ALICE, b"moved")
    server.put(ALICE, b"here")
    server.held.remove(b"moved")
    assert len(server.accounts.page_for_gc(0, 10)[1]) == 2
    server.now += CHARGE_LIFETIME + 1
    assert server.accounts.page_for_gc(0, 10)[1] == [(b"here", False)]


def test_limits_are_not_enforced_without_a_collector():
    server = Server()
    server.fill(ALICE)
    server.now += ENFORCE_FOR
    server.put(ALICE, b"more")
    server.accounts.page_for_gc(0, 1)
    with pytest.raises(DiskFull):
        server.put(ALICE, b"and more")
