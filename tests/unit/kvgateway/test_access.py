"""Authentication, grants, and what a user can learn about the keys of others."""

import itertools
from functools import partial

import pytest
import trio

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.base.codec import pack
from dfs.client.kv import partition_of_key
from dfs.cluster.map import METADATA
from dfs.kvgateway.request import cursor_text
from tests.unit.kvgateway.support import running

DENIED, UNKNOWN = (403, "access_denied"), (401, "unauthenticated")


async def test_only_a_current_key_with_its_secret_is_accepted():
    async with running() as site:
        alice = await site.add_user("alice", keys=(b"",))
        for header in (None, "", "Basic", "Basic é", "Basic /zr/", "Basic YQ==", "Bearer YTpi"):
            reply = await site.key("GET", "k", headers={"Authorization": header})
            assert (reply.error, reply.headers["WWW-Authenticate"]) == (
                UNKNOWN,
                'Basic realm="dfs"',
            )
        wrong = await site.key("GET", "k", key=(alice[0], "é"))
        assert wrong.error == UNKNOWN
        assert (await site.key("GET", "k", key=("DFSK" + "A" * 16, alice[1]))).body == wrong.body
        for path in ("/-/healthz", "/v1/openapi.json"):
            assert (await site.call("GET", path, headers={"Authorization": None})).status == 200
        assert (await site.key("PUT", "k", key=alice)).status == 204
        for change, error in (({"until": 1}, DENIED), ({"credential": b"second"}, UNKNOWN)):
            await site.set_grants("alice", keys=(b"",), **change)
            await trio.sleep(10)
            assert (await site.key("GET", "k", key=alice)).error == error
        assert [(who, what["refused"], what["access_key"]) for who, what in site.audited] == [
            ("unauthenticated", "kv-http.authenticate", alice[0])
        ] * 3
        site.world.network.isolate("gateway")
        unread = await site.key("PUT", "k")
        assert unread.error == (503, "unavailable")


@pytest.mark.full
async def test_a_user_reaches_only_the_granted_keys_and_keyspaces():
    async with running("lww", "set", "strict") as site:
        for name in ("lww/a/1", "lww/b/1", "plain", "strict/a/1", "strict/b/1"):
            await site.key("PUT", name, b"1")
        alice = await site.add_user("alice", keys=(b"lww/a/",), read_keys=(b"strict/a/",))
        assert (await site.key("PUT", "lww/a/2", b"2", key=alice)).status == 204
        assert (await site.key("GET", "strict/a/1", key=alice)).body == b"1"
        for method in ("PUT", "DELETE", "POST"):
            assert (await site.key(method, "strict/a/1", key=alice)).error == DENIED
        assert site.audited[0] == (
            "user alice",
            {"refused": "kv-http.put", "name": "strict/a/1", "access_key": alice[0]},
        )
        for target in ("/lww/b/1", "/set/k", "/none", "/lww/b/1?prefix=lww/a/", "", "?prefix=lww/"):
            reply = await site.call("GET", f"/v1/keys{target}", key=alice)
            assert reply.error in (DENIED, (400, "invalid_parameter"))
            assert "keyspace" not in reply.json["message"]
        assert (await site.call("GET", "/v1/keys?prefix=strict/a/", key=alice)).error == DENIED
        assert {*await site.scan("prefix=lww/a/&limit=1", alice)} == {"lww/a/1", "lww/a/2"}

        async def resume(part):
            # This forged cursor points to the beginning of the keyspace with the prefix `part`.
            query = f"prefix=lww/a/&cursor={cursor_text(pack((part, b'')))}"
            return await site.call("GET", f"/v1/keys?{query}", key=alice)

        for part in (b"lww/b/", b"strict/"):
            refusal = await resume(part)
            assert refusal.status == 400
            assert "not a cursor" in refusal.json["message"]
        page = (await resume(b"lww/")).json
        assert {entry["key"] for entry in page["entries"]} == {"lww/a/1", "lww/a/2"}

        async def listed(key):
            found = (await site.call("GET", "/v1/keyspaces", key=key)).json["keyspaces"]
            return {keyspace["prefix"]: keyspace["entries"] for keyspace in found}

        assert await listed(alice) == {"lww/": None, "strict/": None}
        assert await listed(await site.add_user("bob")) == {}
        reader = await site.add_user("reader", read_keys=(b"strict/",))
        assert await listed(reader) == {"strict/": 2}
        assert [*await site.scan("prefix=strict/a/", reader)] == ["strict/a/1"]


async def test_a_page_of_another_origin_cannot_write():
    async with running() as site:
        for headers in (
            {"Origin": "http://other"},
            {"Origin": "null"},
            {"Origin": "http://kv:81"},
            {"Sec-Fetch-Site": "same-site"},
            {"Sec-Fetch-Site": "cross-site", "Authorization": None},
        ):
            for method in ("POST", "PUT", "DELETE"):
                assert (await site.key(method, "k", b"", headers)).error[1] == "cross_site_request"
        for headers in ({"Origin": "https://kv"}, {"Origin": "x", "Sec-Fetch-Site": "same-origin"}):
            assert (await site.key("PUT", "k", b"", headers)).status == 204


@pytest.mark.full
async def test_the_minority_side_admits_a_user_until_it_learns_of_the_revocation():
    async with running("set") as site:
        shop = await site.add_user("shop", keys=(b"set/",))
        await trio.sleep(30)
        site.world.network.partition([["m1", "gateway"], ["m2", "m3", "operator"]])
        await AccessKeyStore(site.world.connect("operator")).remove(shop[0])
        add = ("POST", "set/cart?level=one", b'{"add": ["tea"]}')
        for _ in range(3):
            assert (await site.key(*add, key=shop)).status == 204
            await trio.sleep(20)
        site.world.network.heal()
        await trio.sleep(10)
        assert (await site.key(*add, key=shop)).error == (401, "unauthenticated")


@pytest.mark.full
async def test_one_node_of_five_serves_all_known_users_and_no_others():
    async with running("set", machines=5) as site:
        shops = [await site.add_user(f"shop{number}", keys=(b"set/",)) for number in range(6)]
        carts = (f"set/{number}" for number in itertools.count())
        replicas = partial(site.world.map.read_replicas, METADATA)
        cart = next(name for name in carts if 1 in replicas(partition_of_key(name.encode())))
        add = ("POST", f"{cart}?level=one", b'{"add": ["tea"]}')
        for shop in shops:
            assert (await site.key(*add, key=shop)).status == 204
        site.world.network.partition([["m1", "gateway"], ["m2", "m3", "m4", "m5"]])
        await trio.sleep(40)
        for shop in shops:
            assert (await site.key(*add, key=shop)).status == 204
            assert (await site.key("GET", "other", key=shop)).error == DENIED
            assert (await site.key(*add, key=(shop[0], "wrong"))).error == UNKNOWN
