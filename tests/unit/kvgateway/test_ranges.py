"""Ranges of an ordered keyspace over HTTP."""

from tests.unit.kvgateway.support import running


async def test_a_user_pages_through_the_granted_part_of_a_group_in_both_directions():
    async with running() as site:
        await site.store.create_keyspace(b"c/", "lww", separator=b"/")
        for key in (b"c/a/0", b"c/a/11", b"c/a/12", b"c/a/13", b"c/a/1\xff", b"c/a/2", b"c/b/1"):
            await site.store.put(key, b"v")
        user = await site.add_user("ann", read_keys=(b"c/a/1",))

        async def get(query):
            return await site.call("GET", f"/v1/keys?{query}", key=user)

        found = await site.scan("prefix=c/a/1&reverse=true&limit=2&end=c/a/1%ff", key=user)
        assert [*found] == ["c/a/13", "c/a/12", "c/a/11"]
        assert [*await site.scan("start=c/a/12&end=c/a/14&level=all", user)] == ["c/a/12", "c/a/13"]
        outside = await get("prefix=c/a/1&start=2")
        assert outside.error == (400, "invalid_parameter")
        assert "so use b'c/a/12'" in str(outside.json)
        for query in ("start=c/a/1&end=c/a/3", "start=c/a/1", "prefix=c/b/&start=c/b/1"):
            assert (await get(query)).error == (403, "access_denied")
        for query in (
            "prefix=c/a/1&reverse=yes",
            "start=c/a/13&end=c/a/12",
            "prefix=c/b/&start=c/a/1&end=c/a/12",
        ):
            assert (await get(query)).error == (400, "invalid_parameter")
        other = (await site.call("GET", "/v1/keys?prefix=c/a/&limit=1")).json["cursor"]
        assert (await get(f"prefix=c/a/1&cursor={other}")).error == (400, "invalid_argument")
        whole = await site.call("GET", "/v1/keys?prefix=c/&reverse=true")
        assert whole.error == (400, "invalid_argument")
        assert (await site.call("GET", "/v1/keyspaces")).json["keyspaces"][0]["separator"] == "/"
        await site.store.drop_keyspace(b"c/")
        continued = await site.call("GET", f"/v1/keys?prefix=c/a/&cursor={other}")
        assert continued.error == (409, "keyspace_dropped")
