"""The client of the key-value store, against coordinators that a test scripts.

A coordinator is the node that takes a request and asks the key's replicas, its `homes`.
`world(answer)` starts nodes that reply with `answer(node, method, args)`. The client binds each
causal context to its key with `seal`.
"""

from collections.abc import Callable
from typing import Any

import pytest
import trio

from dfs.base.ids import USER_SPACE
from dfs.client.kv import BLIND, KV, MAX_VALUE, Entry, partition_of_key
from dfs.client.kv_contexts import seal
from dfs.cluster.map import METADATA
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DiskFull,
    InvalidArgument,
    NoQuorum,
    StaleEpoch,
    TooManySiblings,
    Unreachable,
)
from dfs.wire.methods.kv_rpc import KvGetRequest, KvPutRequest, KvScanRequest
from tests.support.protocol.kv_calls import get_reply, put_reply
from tests.unit.client.fake_kv import world


async def test_a_request_goes_to_a_replica_and_carries_the_epoch() -> None:
    reply = get_reply(b"blue", b"red", b"blue", context=b"ctx", acked=(1, 2))
    async with world(lambda *_: reply) as w:
        entry = await w.kv.get(b"colour", level="all")
        assert entry == Entry(
            b"colour", (b"blue", b"red"), seal(b"colour", b"ctx"), {"acked": (1, 2)}
        )
        assert entry.value == b"blue"
        ((node, method, args, epoch),) = w.asked
        assert node == w.homes(b"colour")[0]
        assert method == "kv.get"
        assert args == (USER_SPACE, b"colour", {"level": "all"})
        assert epoch == 1


async def test_a_retry_goes_to_another_replica_with_the_same_request_id() -> None:
    async with world(lambda *_: put_reply(context=b"new")) as w:
        first = w.homes(b"k")[0]

        def answer(node: int, *_: Any) -> Any:
            if node == first:
                raise Busy("not now")
            return put_reply(context=b"new")

        w.answer = answer
        assert (await w.kv.put(b"k", b"v", context=BLIND, w=1)).context == seal(b"k", b"new")
        assert [node for node, *_ in w.asked] == list(w.homes(b"k")[:2])
        original, retry = (KvPutRequest(*args) for _, _, args, _ in w.asked)
        assert retry == original._replace(options={**original.options, "resent": True})
        assert (original.space, original.key) == (USER_SPACE, b"k")
        assert (original.value, original.context) == (b"v", b"")
        assert len(original.options["request"]) == 16


@pytest.mark.parametrize("place", range(3))
async def test_a_call_reaches_a_node_at_which_other_calls_keep_failing(place) -> None:
    """A node passes on `Unreachable` for the keys whose replicas it cannot reach."""

    def answer(node: int, _method: str, args: Any) -> Any:
        if node == survivor and KvGetRequest(*args).key == b"near":
            return get_reply(b"found")
        raise Unreachable("no replica answers")

    async def read_far_key(key: bytes) -> None:
        while True:
            with pytest.raises((Unreachable, DeadlineExceeded)):
                await w.kv.get_or_stale(key)

    async with world(answer) as w, trio.open_nursery() as nursery:
        survivor = w.homes(b"near")[place]
        for number in range(12):
            nursery.start_soon(read_far_key, b"far%d" % number)
        for _ in range(5):
            await trio.sleep(1)
            with trio.fail_after(0.5):
                assert (await w.kv.get(b"near")).value == b"found"
        nursery.cancel_scope.cancel()


async def test_a_dead_replica_is_asked_last_next_time() -> None:
    async with world(lambda *_: get_reply()) as w:
        first = w.homes(b"k")[0]
        w.network.endpoint(f"n{first}")  # no server listens there any more
        assert (await w.kv.get(b"k")).value is None
        assert [node for node, *_ in w.asked] == [w.homes(b"k")[1]]
        await w.kv.get(b"k")
        assert [node for node, *_ in w.asked] == [w.homes(b"k")[1]] * 2


@pytest.mark.parametrize("nodes", [5, 9])
async def test_a_call_finds_the_only_node_that_is_not_silent(nodes: int) -> None:
    async with world(lambda *_: get_reply(), serving=tuple(range(1, nodes + 1))) as w:
        *silent, last = w.map.preference(METADATA, partition_of_key(b"k"))
        for node in silent:
            w.network.block("client", f"n{node}")
        await w.kv.get(b"k")
        assert [node for node, *_ in w.asked] == [last]


async def test_no_quorum_is_raised_only_when_every_node_reports_it() -> None:
    def answer(node: int, *_: Any) -> Any:
        raise NoQuorum(f"node {node} sees nobody")

    async with world(answer) as w:
        with pytest.raises(NoQuorum, match="sees nobody"):
            await w.kv.get(b"k")
        assert sorted(node for node, *_ in w.asked) == [1, 2, 3]


async def test_one_node_with_a_quorum_is_enough() -> None:
    async with world(lambda *_: None) as w:
        last = w.homes(b"k")[-1]

        def answer(node: int, *_: Any) -> Any:
            if node != last:
                raise NoQuorum("cut off")
            return get_reply(b"v")

        w.answer = answer
        assert (await w.kv.get(b"k")).value == b"v"


async def test_a_request_fails_in_time_if_all_nodes_are_dead() -> None:
    async with world(lambda *_: None, serving=()) as w:
        start = trio.current_time()
        with pytest.raises(Unreachable):
            await w.kv.get(b"k")
        assert 7 < trio.current_time() - start < 12


async def test_final_answers_are_not_tried_elsewhere() -> None:
    def answer(*_: Any) -> Any:
        raise TooManySiblings("k has 32 siblings")

    async with world(answer) as w:
        with pytest.raises(TooManySiblings):
            await w.kv.put(b"k", b"v", context=BLIND)
        assert len(w.asked) == 1


async def test_a_stale_map_is_refreshed_and_the_request_sent_again() -> None:
    seen: list[str] = []

    async with world(lambda *_: None) as w:

        async def refresh(first: str = "") -> None:
            seen.append(first)

        def answer(*_: Any) -> Any:
            if not seen:
                raise StaleEpoch("newer map")
            return get_reply(b"v")

        w.answer = answer
        w.kv._cluster.refresh_map = refresh  # type: ignore[method-assign]  # for one instance
        assert (await w.kv.get(b"k")).value == b"v"
        assert seen == [w.map.address(METADATA, w.homes(b"k")[0])]


async def test_scan_follows_the_cursor() -> None:
    context = b"c"
    entries = ((b"a", (b"1",), context), (b"b", (b"2", b"2"), context))
    pages = {b"": (entries, b"x"), b"x": ((), b"")}  # cursor -> (entries, next cursor)

    def answer(_node: int, method: str, args: tuple[Any, ...]) -> Any:
        if method == "kv.scan":
            return pages[KvScanRequest(*args).cursor]
        return get_reply(b"2", b"2", context=context)

    async with world(answer) as w:
        found = [entry async for entry in w.kv.scan(b"p", r=1)]
        assert [(e.key, e.values) for e in found] == [(b"a", (b"1",)), (b"b", (b"2",))]
        _node, _method, args, _epoch = w.asked[0]
        assert args == KvScanRequest(
            USER_SPACE, prefix=b"p", cursor=b"", limit=500, options={"r": 1}
        )


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda kv: kv.get(b""), "1 to 1024 bytes"),
        (lambda kv: kv.get(b"k" * 1025), "1 to 1024 bytes"),
        (lambda kv: kv.put(b"k", bytes(MAX_VALUE + 1)), "store large data in a volume"),
        (lambda kv: kv.get(b"k", level="most"), "unknown consistency level 'most'"),
    ],
)
async def test_invalid_arguments_are_never_sent(call: Callable[[KV], Any], text: str) -> None:
    async with world(lambda *_: None) as w:
        with pytest.raises(InvalidArgument, match=text):
            await call(w.kv)
        assert not w.asked


async def test_all_coordinators_are_tried_before_any_long_wait(monkeypatch: Any) -> None:
    """With two of three coordinators partitioned, the third still has time to name them."""
    asked: list[tuple[int, float]] = []

    async def attempt(self: KV, node: int, _method: Any, _request: Any, timeout: float) -> Any:
        asked.append((node, timeout))
        await trio.sleep(timeout)
        raise DeadlineExceeded("nothing heard")

    monkeypatch.setattr(KV, "_attempt", attempt)
    async with world(lambda *_: None, serving=()) as w:
        with pytest.raises(DeadlineExceeded):
            await w.kv.get(b"k")
    assert {node for node, _ in asked[:3]} == {1, 2, 3}
    assert [timeout for _, timeout in asked[:4]] == [1.5, 1.5, 1.5, 3.0]


async def test_another_coordinator_is_tried_after_one_with_a_full_disk() -> None:
    async with world(lambda *_: None) as w:
        first = w.homes(b"k")[0]

        def answer(node: int, *_: Any) -> Any:
            if node == first:
                raise DiskFull("no room here")
            return put_reply(context=b"new")

        w.answer = answer
        assert (await w.kv.put(b"k", b"v", context=BLIND)).context == seal(b"k", b"new")

        def full(*_: Any) -> Any:
            raise DiskFull("no room anywhere")

        w.answer = full
        with pytest.raises(DiskFull):
            await w.kv.put(b"k", b"v", context=BLIND)


async def test_a_context_is_refused_for_another_key_before_anything_is_sent() -> None:
    async with world(lambda *_: get_reply(b"v", context=b"context")) as w:
        context = (await w.kv.get(b"one")).context
        with pytest.raises(InvalidArgument, match="does not belong to the key b'two'"):
            await w.kv.delete(b"two", context=context)
        assert len(w.asked) == 1


async def test_a_plain_put_is_safe_with_nodes_of_release_0_3() -> None:
    def answer(node: int, method: str, args: Any) -> Any:
        if method == "kv.get":
            return get_reply(b"old", context=b"read")
        if "resent" in KvPutRequest(*args).options:
            raise InvalidArgument("unknown option 'resent'")
        if node == w.homes(b"k")[0]:
            raise Busy("not now")
        return put_reply(context=b"covers a concurrent value", siblings=2)

    async with world(answer) as w:
        assert (await w.kv.put(b"k", b"v")).context == seal(b"k", b"read")
        assert [KvPutRequest(*args).context for _, _, args, _ in w.asked[1:]] == [b"read"] * 3


@pytest.mark.parametrize(
    ("first", "reads"),
    [(TooManySiblings(), 3), (Busy(), 1), (DiskFull(), 2), (DiskFull("", "2 of 3", {}), 1)],
)
async def test_a_refused_plain_put_reads_again_unless_it_may_be_stored(
    first: Any, reads: int
) -> None:
    """A put without a context reads one. `DiskFull` without details means nothing was written."""
    errors = [TooManySiblings(), first]

    def answer(_node: int, method: str, _args: Any) -> Any:
        if method == "kv.get":
            return get_reply(context=b"read %d" % len(errors))
        if errors:
            raise errors.pop()
        return put_reply(context=b"new")

    async with world(answer) as w:
        await w.kv.put(b"k", b"v")
        puts = [KvPutRequest(*args) for _, method, args, _ in w.asked if method == "kv.put"]
        assert len({put.context for put in puts}) == reads
