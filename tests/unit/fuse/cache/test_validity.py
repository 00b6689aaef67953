"""How long the kernel may cache names, and their expiry before other clients can change them.

`for_entry(parent, name, ino)` returns the seconds for which the kernel may cache a name. Inode 0
means that the name is absent, and an empty name stands for the attributes of `parent`. The `expire`
callback gets the (parent, name) pairs to invalidate. A change by a second client recalls the lease.

`listing_cache` says which listing the kernel may use: none (`NOTHING`), only the one that follows
(`NEXT`), or also one that it has already cached (`OLD`).
"""

import contextlib
import threading
from types import SimpleNamespace

import pytest
import trio
import trio.lowlevel

from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.fuse.cache import validity
from dfs.fuse.cache.validity import SHORT, CacheValidity, ListingCache
from tests.support.waiting import wait_until_async
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

pytestmark = pytest.mark.realtime


def entries(*names):
    """Of a directory: inodes 8, 9 ..."""
    return [(name, n, SimpleNamespace(ino=8 + n)) for n, name in enumerate(names)]


@contextlib.asynccontextmanager
async def delegated(expire, expires=True, may_notify=None):
    """A leased volume, its leader, and a running `CacheValidity`."""
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, delegate=True) as fs, trio.open_nursery() as nursery:
        for n in range(5):
            await write_file(fs, ROOT_INO, b"f%d" % n, b"x")
        with trio.fail_after(5):
            while not fs.session.rights().writable:
                await fs.session.refresh()
        known = CacheValidity(fs.session, expire, lambda: expires, may_notify=may_notify)
        nursery.start_soon(known.run)
        await trio.lowlevel.checkpoint()
        yield leader, fs, known
        nursery.cancel_scope.cancel()


async def test_a_recall_expires_attributes_before_the_return_and_then_the_names():
    sent = []
    async with delegated(lambda names: sent.append((set(names), held()))) as (leader, fs, known):

        def held():
            return fs.session.rights().writable

        assert LEASE_SECONDS - 2 < known.for_entry(ROOT_INO, b"f1", 7) <= LEASE_SECONDS
        assert LEASE_SECONDS - 2 < known.for_entry(ROOT_INO, b"none", 0) <= LEASE_SECONDS
        assert LEASE_SECONDS - 2 < known.for_entry(7, b"", 7) <= LEASE_SECONDS
        assert LEASE_SECONDS - 2 < known.for_listing(5, entries(b"a", b"b")) <= LEASE_SECONDS
        known.renamed((5, b"b"), (6, b"new name"), 9)
        known.renamed((8, b"not cached"), (6, b"neither"), 9)
        assert not sent
        async with filesystem(leader, seed=1) as other:
            await other.unlink(ROOT_INO, b"f1")
            assert sent[0] == ({(ino, b"") for ino in (ROOT_INO, 5, 6, 7, 8, 9)}, True)
            assert known.for_entry(ROOT_INO, b"f2", 7) == 0
            with trio.fail_after(30):
                while len(sent) < 3:  # noqa: ASYNC110 - a thread expires the names, twice
                    await trio.sleep(0.05)
        names = {(ROOT_INO, b"f1"), (ROOT_INO, b"none"), (5, b"a"), (5, b"b"), (6, b"new name")}
        assert sent[1][0] == sent[2][0] == names


async def test_a_changed_name_in_a_locked_directory_delays_only_the_walks_through_it():
    unlocked = threading.Event()

    def expire(names):
        if any(name for _, name in names):
            unlocked.wait(30)

    async with delegated(expire) as (leader, fs, known):
        known.for_entry(ROOT_INO, b"f1", 7)
        known.for_entry(5, b"unchanged", 8)
        async with filesystem(leader, seed=1) as other:
            await other.unlink(ROOT_INO, b"f1")
        await fs.session.refresh()
        await known.expire_outdated(5)
        with trio.move_on_after(0.1) as walk:
            await known.expire_outdated(ROOT_INO)
        assert walk.cancelled_caught
        assert known.expiring
        unlocked.set()
        await known.expire_outdated(ROOT_INO)


@pytest.mark.parametrize("is_wrong", [True, False])
async def test_a_walk_waits_for_the_timeout_of_a_name_that_may_not_be_notified(is_wrong):
    sent = set()

    async def may_notify(_parent, _name):
        return is_wrong

    async with delegated(sent.update, expires=False, may_notify=may_notify) as (leader, fs, known):
        valid_until = trio.current_time() + known.for_entry(ROOT_INO, b"f1", 7)
        async with filesystem(leader, seed=1) as other:
            await other.unlink(ROOT_INO, b"f1")
        await fs.session.refresh()
        await known.expire_outdated(ROOT_INO)
        assert ((ROOT_INO, b"f1") in sent) == is_wrong
        assert is_wrong or trio.current_time() >= valid_until


async def test_a_lease_is_kept_until_the_names_that_were_not_remembered_time_out(monkeypatch):
    monkeypatch.setattr(validity, "MAX_NAMES", 0)
    async with delegated(lambda names: None) as (leader, _, known):
        valid_until = trio.current_time() + known.for_entry(ROOT_INO, b"f1", 7)
        async with filesystem(leader, seed=1) as other:
            await other.unlink(ROOT_INO, b"f1")
        assert trio.current_time() > valid_until


async def test_a_page_that_is_being_filled_is_waited_for():
    notified = threading.Event()
    async with delegated(lambda _names: notified.set()) as (leader, _, known):
        with known.filling():
            known.for_listing(ROOT_INO, entries(b"f1"))
            leader.recall(b"v" * 16)
            await trio.sleep(0.7)
            assert not notified.is_set()
        await wait_until_async(notified.is_set, 30, interval=0.01)


async def test_names_that_cannot_be_tracked_get_the_short_timeout(monkeypatch):
    monkeypatch.setattr(validity, "MAX_NAMES", 3)
    async with delegated(lambda names: None) as (_, _, known):
        assert known.for_entry(HISTORY_INO + 1, b"new state", 0) == SHORT
        assert known.for_entry(ROOT_INO, b".snapshots", HISTORY_INO) == SHORT
        assert known.for_listing(ROOT_INO, entries(b"1", b"2", b"3", b"4")) == SHORT
        for n in range(3):
            assert known.for_entry(ROOT_INO, b"%d" % n, 7) > SHORT
        assert known.for_entry(ROOT_INO, b"too many", 7) == SHORT
    async with delegated(lambda names: None) as (_, _, known):
        for _ in range(5):  # the same again
            assert known.for_listing(ROOT_INO, entries(b"1", b"2", b"3")) > SHORT
    async with delegated(lambda names: None, expires=False) as (_, _, known):
        assert known.for_entry(ROOT_INO, b"f1", 7) == SHORT


async def test_the_kernel_caches_no_name_without_a_lease():
    async with filesystem(new_leader()) as fs:
        assert CacheValidity(fs.session, None).for_entry(ROOT_INO, b"f1", 7) == 0


async def test_a_listing_is_kept_as_long_as_its_names_are_valid():
    async with delegated(lambda names: None) as (leader, _, known):
        assert known.listing_cache(5) == ListingCache.NEXT
        known.listing_started(5, known.for_listing(5, entries(b"a")))
        assert (known.listing_cache(5), known.listing_cache(6)) == (
            ListingCache.OLD,
            ListingCache.NEXT,
        )
        known.listing_started(5, 1.001)
        await trio.sleep(0.01)
        assert known.listing_cache(5) == ListingCache.NEXT
        known.listing_started(5, 10.0)
        leader.recall(b"v" * 16)
        await trio.sleep(0.7)
        assert known.listing_cache(5) == ListingCache.NOTHING


async def test_the_block_count_is_fetched_again_after_a_commit():
    async with delegated(lambda names: None) as (_, fs, known):
        operations = handlers(fs, RecordingInvalidator(), cache={"can_expire": known.can_expire})
        attr, handle = await fs.create(ROOT_INO, b"sparse", 0o644)
        await fs.write(handle, 1 << 20, b"x" * 50_000)
        assert (await operations.getattr(attr.ino, None)).attr_timeout == SHORT
        await fs.flush(handle)
        assert (await operations.getattr(attr.ino, None)).attr_timeout > SHORT
        await fs.release(handle)


async def test_an_exclusive_mount_gets_no_invalidations():
    async with filesystem(new_leader(), mode="rwx") as fs:
        known = CacheValidity(fs.session, None)
        assert known.for_entry(ROOT_INO, b"f1", 7) > LEASE_SECONDS - 2
        assert CacheValidity(fs.session, None, brief=True).for_entry(ROOT_INO, b"f1", 7) == SHORT


async def test_the_lease_of_an_exclusive_mount_does_not_cover_the_names_of_snapshots():
    async with filesystem(new_leader(), mode="rwx") as fs:
        known = CacheValidity(fs.session, None)
        assert known.for_entry(HISTORY_INO, b"absent", 0) == SHORT
        assert known.for_entry(HISTORY_INO, b"present", HISTORY_INO + 1) == SHORT
        assert known.for_listing(HISTORY_INO, entries(b"present")) == SHORT
