"""The operations of the HTTP API, its errors and its limits.

`running("counter", "lww")` starts a gateway with the keyspaces `counter/` and `lww/` (last writer
wins). `site.key(method, key, body, headers)` sends a request for one key, and `reply.error` is
(status, code). *Siblings* are the values of concurrent writes. A read returns a *context*, and a
write with that context replaces the values that the read saw. A blind write replaces none.
"""

import re
from pathlib import Path

import pytest
import trio

from dfs.client.kv import MAX_VALUE
from dfs.errors import Corrupt, DiskFull, Forbidden, InvalidArgument
from dfs.kvgateway import memory
from dfs.kvgateway.errors import STATUS, as_http_error
from dfs.kvgateway.operations import MAX_SCANS
from tests.unit.kvgateway.support import Reply, running

BLIND = {"Dfs-Context": "blind"}


def context(reply):
    return {"Dfs-Context": reply.headers["Dfs-Context"]}


async def test_values_are_opaque_and_a_context_resolves_siblings():
    async with running() as site:
        absent = await site.key("GET", "a//../%ff+")
        assert absent.error == (404, "key_not_found")
        assert (await site.key("PUT", "a//../%ff+", b"<html>", context(absent))).status == 204
        assert (await site.store.get(b"a//../\xff+")).values == (b"<html>",)
        one, head = [await site.key(method, "a%2F/../%FF%2b") for method in ("GET", "HEAD")]
        assert (one.body, head.body, head.headers["Content-Length"]) == (b"<html>", b"", "6")
        safe = ("Content-Type", "X-Content-Type-Options", "Cache-Control")
        assert [*map(one.headers.get, safe)] == ["application/octet-stream", "nosniff", "no-store"]

        await site.key("PUT", "k", b"text")
        await site.key("PUT", "k", b"\xff", BLIND)
        both = await site.key("GET", "k")
        assert (both.status, both.json) == (300, [{"hex": "ff"}, "text"])
        assert (await site.key("PUT", "j", b"", context(both))).error == (400, "invalid_context")
        await site.key("PUT", "k", b"later", BLIND)
        await site.key("PUT", "k", b"merged", context(both))
        assert sorted((await site.key("GET", "k")).json) == ["later", "merged"]
        too_many = await site.key("PUT", "k", bytes(MAX_VALUE), BLIND)
        assert too_many.error == (409, "too_many_siblings")
        assert (await site.key("DELETE", "k?level=all")).status == 204
        assert (await site.key("GET", "k?level=one")).status == 404


@pytest.mark.full
async def test_counters_sets_expiry_and_scans():
    async with running("counter", "set", "lww") as site:
        assert (await site.key("POST", "counter/a", b'{"increment": 5}')).json == 5
        assert (await site.key("POST", "counter/a", b'{"increment": -7}')).json == -2
        assert (await site.key("GET", "counter/a")).json == -2
        await site.key("POST", "set/a", b'{"add": ["x", "y", {"hex": "ff"}]}')
        seen = await site.key("GET", "set/a")
        assert (seen.status, seen.headers["Dfs-Type"]) == (200, "set")
        await site.key("POST", "set/a", b'{"add": ["y"]}')
        await site.key("POST", "set/a", b'{"remove": ["x", "y"]}', context(seen))
        assert (await site.key("GET", "set/a")).json == ["y", {"hex": "ff"}]

        await site.store.change_keyspace(b"lww/", ttl=5)
        await site.key("PUT", "lww/kept?ttl=never", b"1")
        await site.key("PUT", "lww/brief?ttl=0.1m", b"2")
        expires = float((await site.key("GET", "lww/brief")).headers["Dfs-Expires"])
        assert expires - site.world.clock.time_ns() / 1e9 == pytest.approx(6, abs=1)
        assert "Dfs-Expires" not in (await site.key("GET", "lww/kept")).headers
        await trio.sleep(8)
        assert (await site.key("GET", "lww/brief")).status == 404

        await site.key("PUT", "lww/two%20words", b"3")
        page = (await site.call("GET", "/v1/keys?prefix=lww/two+w&limit=1")).json
        assert [entry["key"] for entry in page["entries"]] == ["lww/two words"]
        (counter,) = (await site.call("GET", "/v1/keys?prefix=counter/&limit=1")).json["entries"]
        assert (counter["type"], counter["values"], counter["expires"]) == ("counter", [-2], [None])
        await site.key("DELETE", "counter/a", headers={"Dfs-Context": counter["context"]})
        assert (await site.key("GET", "counter/a")).status == 404


async def test_conditions_hold_in_a_strict_keyspace():
    async with running("strict") as site:
        absent, failed = {"If-None-Match": "*"}, (412, "condition_failed")
        assert (await site.key("PUT", "strict/a", b"0", {"If-Match": "*"})).error == failed
        first = await site.key("PUT", "strict/a", b"1", absent)
        assert (await site.key("PUT", "strict/a", b"2", absent)).error == failed
        read = await site.key("GET", "strict/a")
        assert (read.body, read.headers["ETag"]) == (b"1", first.headers["ETag"])
        old = {"If-Match": read.headers["ETag"]}
        second = await site.key("PUT", "strict/a", b"3", old)
        for stale in (old, context(read)):
            assert (await site.key("PUT", "strict/a", b"4", stale)).error == failed
            assert (await site.key("DELETE", "strict/a", b"", stale)).error == failed
        for tag in ('"*"', '""', 'W/"a"', '"a", "b"', "a"):
            refused = await site.key("PUT", "strict/a", b"5", {"If-Match": tag})
            assert refused.error == (400, "unsupported_condition")
        entry = (await site.scan("prefix=strict/"))["strict/a"]
        assert (entry["values"], entry["etag"]) == (["3"], second.headers["ETag"])
        assert (
            await site.key("DELETE", "strict/a", b"", {"If-Match": entry["etag"]})
        ).status == 204


CHUNKED = {"Content-Length": None, "Transfer-Encoding": "chunked"}
BAD_REQUESTS = {
    "unknown_path": [("GET", "/"), ("GET", "/v1/keysx"), ("OPTIONS", "*")],
    "method_not_allowed": [("PATCH", "k"), ("DELETE", "/v1/keys")],
    "malformed_request": [
        ("GET", "a b"),
        ("PUT", "k", b"", {"Content-Length": "9" * 5000}),
        ("PUT", "k", b"", CHUNKED | {"Transfer-Encoding": "gzip"}),
        ("PUT", "k", b"zz\r\n", CHUNKED),
    ],
    "head_too_large": [("GET", "k" * 40_000)],
    "body_too_large": [
        ("PUT", "k", b"", {"Content-Length": MAX_VALUE + 1, "Expect": "100-continue"}),
        ("PUT", "k", b"100001\r\n" + bytes(MAX_VALUE + 1), CHUNKED),
    ],
    "request_timeout": [("PUT", "k", b"half", {"Content-Length": 8})],
    "invalid_key": [("PUT", ""), ("PUT", "k" * 1025), ("PUT", "100%")],
    "invalid_parameter": [
        *(("PUT", f"lww/k?ttl={ttl}") for ttl in ("", "0", "-1", "nan", "5M", "101y", "%ff", "%")),
        *(("GET", f"/v1/keys?{query}") for query in ("limit=0", "limit=1001", "cursor=%ff")),
        ("GET", "/v1/keys?prefix=" + "k" * 1025),
        ("GET", "/v1/openapi.json?a"),
        ("PUT", "k?level=some"),
        ("PUT", "k?level=one&level=one"),
        ("PUT", "k?if_match=1"),
        ("DELETE", "lww/k?ttl=5"),
        ("POST", "set/k?ttl=5", b'{"remove": ["a"]}'),
    ],
    "invalid_header": [
        ("GET", "k", b"", BLIND),
        ("POST", "set/k", b'{"add": ["a"]}', BLIND),
        *(("PUT", "k", b"", {h: "1"}) for h in ("Dfs-Ttl", "Content-Range", "Content-Encoding")),
    ],
    "invalid_context": [("PUT", "k", b"", {"Dfs-Context": text}) for text in ("", "é", "AAAAAAAA")],
    "invalid_body": [
        ("DELETE", "k", b"body"),
        *(("POST", "set/k", body) for body in (b"", b"\xff", b"[" * 10**5, b'[["add", ["a"]]]')),
        *(("POST", "set/k", b'{"add": %s}' % members) for members in (
            b'"a"', b"[]", b"[1]", rb'["\ud800"]', b'[{"hex": "f"}]', b'["a"], "add": ["b"]',
            b'["a"], "remove": ["b"]', b'["%s"]' % (b"a" * 1025),
        )),
        *(("POST", "k", b'{"increment": %s}' % n) for n in (b"1.5", b"true", b"9" * 19, b"9" * 5000)),
    ],
    "invalid_argument": [("PUT", "k?ttl=5"), ("GET", "/v1/keys?cursor=AAAA")],
    "unsupported_condition": [
        ("PUT", "k", b"", {"If-None-Match": "*"}),
        ("PUT", "lww/k", b"", {"If-Match": '"a"'}),
        ("PUT", "lww/k", b"", {"If-None-Match": '"a"'}),
        ("PUT", "lww/k", b"", {"If-Unmodified-Since": "Thu, 01 Jan 1970 00:00:00 GMT"}),
        ("DELETE", "lww/k", b"", {"If-Match": "*"}),
        ("GET", "k", b"", {"If-Match": "*"}),
        ("POST", "set/k", b'{"add": ["a"]}', {"If-None-Match": "*"}),
    ],
    "wrong_type": [("PUT", "set/k"), ("POST", "k", b'{"increment": 1}'), ("POST", "lww/k", b'{"add": ["a"]}')],
}  # fmt: skip


async def test_bad_input_names_its_cause_and_writes_nothing():
    async with running("lww", "set") as site:
        for code, requests in BAD_REQUESTS.items():
            for method, target, *rest in requests:
                call = site.call if target.startswith(("/", "*")) else site.key
                reply = await call(method, target, *rest)
                assert reply.error == (STATUS[code], code), f"{method} {target:.60} {rest!s:.100}"
        assert [(await site.key("GET", key)).status for key in ("k", "lww/k", "set/k")] == [404] * 3


async def test_the_status_says_whether_a_failed_write_can_take_effect():
    async with running("lww") as site:
        await site.store.change_keyspace(b"lww/", quota=100)
        await trio.sleep(10)
        assert (await site.key("PUT", "lww/k", bytes(1000))).error == (507, "quota_exceeded")
        site.world.machines[0].crash()
        assert (await site.key("PUT", "k?level=all", b"1")).error == (503, "unavailable")
        assert (await site.key("GET", "k")).status == 404
        assert (await site.key("PUT", "k?level=all", b"2", BLIND)).error == (504, "outcome_unknown")
        assert (await site.key("GET", "k")).body == b"2"


def test_errors_of_the_cluster_are_not_blamed_on_the_client():
    late = InvalidArgument("refused after an attempt without an answer")
    late.outcome_unknown = True
    errors = (late, Forbidden(), DiskFull(), Corrupt(), KeyError("secret"))
    assert [as_http_error(error).status for error in errors] == [504, 503, 507, 500, 500]
    assert "secret" not in as_http_error(errors[-1]).message


async def test_slow_clients_occupy_only_bounded_memory_and_places(monkeypatch):
    monkeypatch.setattr(memory, "MAX_BUFFERED", 25_000)
    async with running() as site:
        await site.key("PUT", "k", bytes(10_000))
        slow = [site.send("GET", "/v1/keys/k")]
        slow += [site.send("PUT", "/v1/keys/j", bytes(10_000), {"Content-Length": 10_001})]
        await trio.sleep(1)
        assert (await site.key("GET", "k")).error == (503, "overloaded")
        assert (await site.key("PUT", "small", b"1")).status == 204
        slow += [site.send("GET", "/v1/keys/small") for _ in range(6)]
        await trio.sleep(1)
        refused = await site.key("PUT", "small", b"2")
        assert (*refused.error, refused.headers["Retry-After"]) == (503, "overloaded", "1")
        for stream in slow:
            await stream.aclose()
        await trio.sleep(1)
        assert (await site.key("PUT", "k", bytes(25_000))).status == 204
        assert (await site.key("GET", "j")).status == 404

        monkeypatch.setattr(site.store, "page", lambda *_, **__: trio.Event().wait())
        for _ in range(MAX_SCANS):
            site.send("GET", "/v1/keys")
        await trio.sleep(1)
        assert (await Reply.read(site.send("GET", "/v1/keys"))).error == (503, "overloaded")


def test_the_manual_lists_every_code_with_its_status():
    page = (Path(__file__).resolve().parents[3] / "docs/kv-http.md").read_text()
    rows = re.findall(r"^\| (\d[\d, ]+) \| (.*?) \|", page, re.MULTILINE)
    listed = {code: statuses for statuses, codes in rows for code in re.findall(r"\w+", codes)}
    assert listed.keys() == STATUS.keys()
    assert all(str(status) in listed[code] for code, status in STATUS.items())


async def test_a_conditional_get_compares_etags_and_a_target_can_be_a_whole_url():
    async with running("strict") as site:
        old = (await site.key("PUT", "strict/a", b"1")).headers["ETag"]
        new = (await site.key("PUT", "strict/a", b"2")).headers["ETag"]
        for headers, status in (
            ({"If-None-Match": old}, 200),
            ({"If-None-Match": '"*"'}, 200),
            ({"If-None-Match": new}, 304),
            ({"If-None-Match": f'"a,b" , W/{new},'}, 304),
            ({"If-None-Match": "*"}, 304),
            ({"If-None-Match": new.strip('"')}, 400),
            ({"If-Match": f"{old}, {new}"}, 200),
            ({"If-Match": "*", "If-None-Match": new}, 304),
            ({"If-Match": f"W/{new}"}, 412),
            ({"If-Match": old, "If-None-Match": new}, 412),
            ({"If-Match": ""}, 400),
        ):
            for method in ("GET", "HEAD"):
                reply = await site.key(method, "strict/a", b"", headers)
                assert (reply.status, reply.headers.get("ETag", new)) == (status, new), headers
                assert status != 304 or (reply.body, reply.headers["ETag"]) == (b"", new)
        for name in ("If-Match", "If-None-Match"):
            assert (await site.key("GET", "strict/b", b"", {name: new})).status == 404

        assert (await site.call("GET", "HTTP://[::1]:1/v1/keys/strict/a?level=quorum")).body == b"2"
        assert (await site.call("GET", "https://kv/-/healthz")).body == b"ok\n"
        assert (await site.call("GET", "http://kv?x")).error == (404, "unknown_path")
        for url in ("http:///v1/keys/k", "http://a:b@kv/v1/keys/k"):
            assert (await site.call("GET", url)).error == (400, "malformed_request")
        foreign = await site.call("PUT", "http://other/v1/keys/k", b"", {"Origin": "http://kv"})
        assert foreign.error == (403, "cross_site_request")
