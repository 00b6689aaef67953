"""Ranges of an ordered keyspace against a sorted dict, with binary keys, bounds and separators."""

from random import Random

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.cluster.keyspaces import ACTIVE, LWW, Keyspace, KeyspaceCatalog
from dfs.errors import InvalidArgument
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.kv.calls.keyspace_cluster import KeyspaceCluster
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_seeded

TAILS = st.lists(st.sampled_from([b"\0", b"/", b"a", b"\xff"]), max_size=3).map(b"".join)
NAMES = st.sampled_from([b"g", b"g", b"g", b"", b"ga"])
KEYS = st.tuples(NAMES, st.sampled_from([True] * 5 + [False]), TAILS)  # with a separator, or not
WRITES = st.tuples(KEYS, st.none() | st.binary(max_size=2) | st.binary(max_size=2))
SCANS = st.tuples(
    NAMES,
    st.just(b"") | st.just(b"") | TAILS,
    st.none() | KEYS,
    st.none() | KEYS,
    st.booleans(),
    st.integers(1, 4),
)


async def check(separator, writes, scans):
    def key_of(parts):
        return parts and b"k/" + parts[0] + separator * parts[1] + parts[2]

    network = SimNetwork(Random(1), SimClock())
    async with network, trio.open_nursery() as nursery:
        cluster = KeyspaceCluster(1, network, nursery, 1)
        await cluster.start()
        store, model = cluster.connect("client"), {}
        catalog = KeyspaceCatalog([Keyspace(bytes(8), ACTIVE, b"k/", LWW, separator=separator)])
        args = catalog.encode(), b""
        await store.cluster.rpc.call(cluster.hosts[0].address, "kv.define", args, timeout=1)
        for number, (parts, value) in enumerate(writes):
            model[key_of(parts)] = value
            await (
                store.delete(key_of(parts)) if value is None else store.put(key_of(parts), value)
            )
            if number % 16 == 15:
                await cluster.hosts[0].node.store.flush()
        for name, tail, low, high, reverse, size in scans:
            prefix, start, end = key_of((name, True, tail)), key_of(low), key_of(high)
            if any(bound and not bound.startswith(prefix) for bound in (start, end)):
                with pytest.raises(InvalidArgument, match="does not begin with the prefix"):
                    await store.page(prefix, b"", size, start=start, end=end, reverse=reverse)
                start = low and prefix + low[2]
                end = high and prefix + high[2]
            if start and end and start > end:
                start, end = end, start
            wanted = [
                (key, value)
                for key, value in sorted(model.items(), reverse=reverse)
                if value is not None and key.startswith(prefix)
                if (start is None or start <= key) and (end is None or key < end)
            ]
            cursor = None
            while cursor != b"":
                entries, cursor = await store.page(
                    prefix, cursor or b"", size, start=start, end=end, reverse=reverse
                )
                assert [(entry.key, entry.value) for entry in entries] == wanted[:size]
                del wanted[:size]
            assert not wanted
        nursery.cancel_scope.cancel()


@pytest.mark.full
@settings(max_examples=8)
@given(
    st.sampled_from([b"/", b"\xff", b"\0\xff"]),
    st.lists(WRITES, min_size=30, max_size=50),
    st.lists(SCANS, min_size=20, max_size=30),
)
def test_pages_match_a_sorted_dict(separator, writes, scans):
    run_seeded(check, separator, writes, scans, seed=1)
