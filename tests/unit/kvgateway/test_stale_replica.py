"""A gateway that reaches only a replica which has missed changes."""

from types import SimpleNamespace

import pytest
import trio

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.admin.access.users import UserAdmin
from dfs.admin.newest_records import NewestRecords
from dfs.base.codec import pack
from dfs.client.kv import KV, Entry
from dfs.errors import DfsError
from dfs.gateway.key_cache import MAX_AGE, GatewayKeyCache
from dfs.testing.sync.small_maps import transition
from tests.unit.kvgateway.support import running


async def test_a_stale_replica_neither_undoes_revocations_nor_hides_a_known_key():
    async with running("lww") as site:
        network, operator = site.world.network, site.world.connect("operator")
        removed = await site.add_user("fired", keys=(b"lww/",))
        narrowed = await site.add_user("moved", keys=(b"public/", b"lww/"))
        s3 = GatewayKeyCache(AccessKeyStore(site.world.connect("s3")), operator.clock)
        assert await s3.lookup(removed[0])

        async def statuses(*keys):
            return [(await site.key("PUT", "lww/k?level=one", b"v", key=k)).status for k in keys]

        assert await statuses(removed, narrowed) == [204, 204]
        network.partition([["m1"], ["m2", "m3", "operator", "gateway", "s3"]])
        await AccessKeyStore(operator).remove(removed[0])
        await UserAdmin(operator, 10).revoke("moved", (), ("lww/",))
        new = await site.add_user("new", keys=(b"lww/",))
        await trio.sleep(MAX_AGE)
        assert await statuses(removed, narrowed, new) == [401, 403, 204]
        network.heal()
        network.partition([["m1", "gateway", "s3"], ["m2", "m3", "operator"]])
        await trio.sleep(2 * MAX_AGE)
        assert await statuses(removed, narrowed, new) == [401, 403, 204]
        with pytest.raises(DfsError):
            await s3.lookup(removed[0])


def read(values, *, by_quorum=False, **vector):
    context = b"\x01" + pack(tuple(vector.items())) if vector else b""
    return Entry(b"k", tuple(values), context, {"acked": (1, 2, 3) if by_quorum else (1,)})


def records():
    cluster = SimpleNamespace(rpc=None, clock=None, get_map=lambda: transition()[0])
    return NewestRecords(cluster, 1)


@pytest.mark.parametrize(
    ("reads", "values"),
    [
        ([read("a", x=1), read("b", x=2), read("a", x=1), read("")], "b"),
        ([read(""), read("a", x=1)], "a"),
        ([read("a", x=1), read("b", y=1), read("a", x=1), read("b", y=1)], "ba"),
        ([read("a", x=1), read("b", y=1), read("c", x=1, y=2)], "c"),
        ([read("a", x=1, y=1), read("", x=2)], ""),
        ([read("a", x=1), read("", by_quorum=True), read("b", x=2)], ""),  # a purged tombstone
        ([read("", x=2), read("b", y=1, by_quorum=True)], "b"),
        ([read("b", x=2), read("a", x=1, by_quorum=True)], "a"),  # a failed write
    ],
)
async def test_one_replica_is_believed_only_where_it_is_newer(monkeypatch, reads, values):
    answers = iter(reads)

    async def answer(*_):
        return next(answers)

    monkeypatch.setattr(KV, "__init__", lambda *_, **__: None)
    monkeypatch.setattr(KV, "get_or_stale", answer)
    newest = records()
    found = [await newest.get(b"k") for _ in reads]
    assert found[-1].values == tuple(values)


async def test_a_slow_quorum_read_does_not_undo_a_later_one(monkeypatch):
    answers = [read("", x=2, by_quorum=True), read("a", x=1, by_quorum=True)]

    async def answer(*_):
        entry = answers.pop()
        if answers:
            await newest.get(b"k")
        return entry

    monkeypatch.setattr(KV, "__init__", lambda *_, **__: None)
    monkeypatch.setattr(KV, "get_or_stale", answer)
    newest = records()
    assert (await newest.get(b"k")).values == ()
