"""Access keys whose records are out of the gateway's reach."""

import contextlib
from dataclasses import replace

import pytest
import trio

from dfs.auth.access_keys import AccessKey
from dfs.auth.grants import Grants
from dfs.errors import Corrupt, NoQuorum
from dfs.gateway.key_cache import MAX_AGE
from dfs.kvgateway import known_keys
from dfs.kvgateway.known_keys import IDLE_READS, KnownAccessKeys
from dfs.testing.clusters.chunk_cluster import SimClock

TIMEOUT = 6
KEY = AccessKey("DFSK" + "A" * 16, "secret", "shop", b"first", 0)
GRANTS = Grants(b"first", keys=(b"carts/",))


class Records:
    """An `AccessKeyStore`. Reading a name in `cut_off` times out."""

    def __init__(self):
        self.stored, self.cut_off, self.reads = {KEY.id: KEY, KEY.user: GRANTS}, set(), 0

    async def find(self, name):
        self.reads += 1
        if name in self.cut_off:
            await trio.sleep(TIMEOUT)
            raise NoQuorum("no replica answers")
        await trio.sleep(0.01)
        if isinstance(found := self.stored.get(name), Exception):
            raise found
        return found

    grants = find


@contextlib.asynccontextmanager
async def knowing_the_key():
    keys = KnownAccessKeys(records := Records(), SimClock())
    assert await keys.lookup(KEY.id) == (KEY, GRANTS)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keys.run)
        yield keys, records
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("names", [{KEY.id}, {KEY.user}, {KEY.id, KEY.user}])
async def test_a_known_key_works_without_waiting_until_the_grace_period_ends(monkeypatch, names):
    monkeypatch.setattr(known_keys, "GRACE", 200)
    async with knowing_the_key() as (keys, records):
        records.cut_off = names
        await trio.sleep(15)
        for pause in (*[0.7] * 100, 100):
            await trio.sleep(pause)
            with trio.fail_after(0.001):
                assert await keys.lookup(KEY.id) == (KEY, GRANTS)
        await trio.sleep(15)
        with pytest.raises(NoQuorum):
            await keys.lookup(KEY.id)
        records.cut_off = set()
        assert await keys.lookup(KEY.id) == (KEY, GRANTS)


@pytest.mark.parametrize("heals", [False, True])
@pytest.mark.parametrize("offset", range(7))
async def test_a_change_applies_as_soon_as_its_own_record_is_in_reach(heals, offset):
    async with knowing_the_key() as (keys, records):
        records.cut_off = {KEY.id, KEY.user}
        await trio.sleep(30 + offset)
        records.cut_off = set() if heals else {KEY.id}
        records.stored[KEY.user] = narrow = Grants(b"first")
        await trio.sleep(MAX_AGE)
        assert await keys.lookup(KEY.id) == (KEY, narrow)
        records.cut_off = set() if heals else {KEY.user}
        del records.stored[KEY.id]
        await trio.sleep(MAX_AGE)
        assert await keys.lookup(KEY.id) is None


@pytest.mark.parametrize(
    "change",
    [{KEY.id: None}, {KEY.user: None}, {KEY.user: Grants(b"second")}, {KEY.user: Corrupt("bad")}],
)
async def test_a_partition_does_not_revive_a_key_that_was_revoked_while_idle(change):
    async with knowing_the_key() as (keys, records):
        records.stored |= change
        await trio.sleep(MAX_AGE)
        records.cut_off = {KEY.id, KEY.user}
        with pytest.raises(NoQuorum):
            await keys.lookup(KEY.id)


async def test_many_idle_keys_cause_a_bounded_load_and_are_read_before_their_next_use():
    async with knowing_the_key() as (keys, records):
        many = [replace(KEY, id=str(number)) for number in range(20 * IDLE_READS)]
        records.stored |= {key.id: key for key in many}
        async with trio.open_nursery() as nursery:
            for key in many:
                nursery.start_soon(keys.lookup, key.id)
        records.stored, records.reads = {KEY.user: GRANTS}, 0
        await trio.sleep(MAX_AGE + 0.5)
        assert records.reads <= 2 * IDLE_READS * MAX_AGE
        assert await keys.lookup(many[-1].id) is None


async def test_a_key_that_is_removed_during_its_first_lookup_does_not_become_known():
    keys = KnownAccessKeys(records := Records(), SimClock())

    async def slow_grants(_user):
        del records.stored[KEY.id]
        assert await keys.lookup(KEY.id) is None
        return GRANTS

    records.grants = slow_grants
    await keys.lookup(KEY.id)
    assert await keys.lookup(KEY.id) is None


async def test_a_change_that_one_key_has_revealed_applies_to_all_keys_of_the_user():
    keys = KnownAccessKeys(records := Records(), SimClock())
    await keys.lookup(KEY.id)
    records.stored |= {"other": replace(KEY, id="other"), KEY.user: None}
    await keys.lookup("other")
    assert await keys.lookup(KEY.id) == (KEY, None)
