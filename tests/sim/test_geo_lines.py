"""Mirrors and sites behind a slow line, on which the simulator counts every byte."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import Scheme
from dfs.errors import DeadlineExceeded
from dfs.geo import control, line
from dfs.testing.geo import site_cluster
from dfs.testing.geo.site_cluster import make_sites
from dfs.wire.geo_report import MIRROR, SITE
from tests.sim.linked_sites import sent, write
from tests.support.clusters.redundancy import classes_of
from tests.support.plugins.tiers import tiered

MIB = 1 << 20
RATE = 250_000  # bytes per second, which is 2 Mbit/s
SCHEME = Scheme(2, 1)
full = pytest.mark.full


class SlowLine:
    """Makes all replies of a site to other sites wait in one queue of unlimited length."""

    def __init__(self, site):
        self.rate = RATE
        self.bytes = 0  # of chunks and tree nodes
        self.longest_queue = 0  # seconds
        self.hung = set()  # the endpoints whose data is lost
        self.replies = []  # (sender, data), in order
        self._free_at = 0
        self._network = network = site.world.network
        self._deliver, network._post = network._post, self._post

    def _post(self, source, target, label, *message):
        if not target.name.startswith("from "):
            self._deliver(source, target, label, *message)
        elif source.name not in self.hung or label.startswith("geo."):
            now, (*_, meta, data) = trio.current_time(), message
            self.bytes += len(data)
            self.replies += [(source.name, data)] if data else []
            self._free_at = max(self._free_at, now) + (len(meta) + len(data)) / self.rate
            self.longest_queue = max(self.longest_queue, self._free_at - now)
            self._network.timers.at(self._free_at, self._deliver, source, target, label, *message)

    async def carried(self, size):
        with trio.fail_after(120):
            while self.bytes < size:  # noqa: ASYNC110 - nothing announces it
                await trio.sleep(0.05)


@contextlib.asynccontextmanager
async def copying(files, role=MIRROR, *, seed=1, coded=False):
    """Begin the first copy from a cluster of three nodes, and check it after the block."""
    async with make_sites(Random(seed), {"a": 3, "b": 3 if coded else 1}) as (a, b):
        async with a.mount() as volume:
            if coded:
                volume.fs.session.params["copies"] = SCHEME.redundancy()
            for name, data in files.items():
                await volume.write_bytes(name, data)
        if coded:
            async with a.mount("ro") as volume:
                assert await classes_of(volume.fs, "f0") == {str(SCHEME)}
        slow = SlowLine(a)
        await a.add(b, role)
        yield a, b, slow
        await sent(a, role, 300)
        assert (await b.files()).items() >= files.items()


@pytest.mark.full
@pytest.mark.parametrize(
    ("role", "count", "size", "coded"),
    [
        (MIRROR, 1, 2 * MIB + 1, False),
        pytest.param(SITE, 3, 3 * MIB, False, marks=full),
        pytest.param(MIRROR, 2, MIB + 1, True, marks=full),
        pytest.param(MIRROR, 300, 4000, False, marks=full, id="in tree nodes"),
    ],
)
async def test_data_crosses_a_slow_line_once_and_the_status_counts_it(
    role, count, size, coded, monkeypatch
):
    if coded:
        map_of = site_cluster._map_of
        monkeypatch.setattr(site_cluster, "_map_of", lambda *a: map_of(*a).with_scheme(SCHEME))
    files = {f"f{n}": Random(n).randbytes(size) for n in range(count)}
    async with copying(files, role, coded=coded) as (a, b, slow):
        await sent(a, role, 10 + 1.2 * count * size / RATE)
        assert count * size < slow.bytes < 1.06 * count * size
        assert (await b.operate(control.current_report)).fetched_bytes["a"] == slow.bytes
        assert slow.longest_queue < 2.5


@pytest.mark.sweep(tiered(range(2), default=0))
async def test_a_source_node_that_stops_replying_costs_one_timeout(seed):
    random = Random(seed)
    files = {f"f{n}": random.randbytes(MIB // 4) for n in range(12)}
    files |= {f"small{n}": random.randbytes(4000) for n in range(50)}
    async with copying(files, seed=seed) as (a, _, slow):
        await slow.carried(random.randrange(MIB // 2, 2 * MIB) if seed % 2 else 1)
        slow.hung.add(slow.replies[-1][0])  # a chunkserver, or at first a metadata node
        await sent(a, MIRROR, 25 + line.STALL_TIMEOUT)
        # Only the incomplete chunks of the silent node are sent again.
        from_others = [data for sender, data in slow.replies if sender not in slow.hung]
        repeated = len(from_others) - len(set(from_others))
        assert repeated == 0
        assert slow.bytes < sum(map(len, files.values())) + MIB


@full
async def test_a_line_that_suddenly_becomes_slow_repeats_nothing():
    async with copying({"f": Random(1).randbytes(24 * MIB)}) as (_, _, slow):
        slow.rate = 1000 * RATE
        await slow.carried(15 * MIB)
        slow.rate = RATE
    assert slow.longest_queue > line.STALL_TIMEOUT
    assert slow.bytes < 1.03 * 24 * MIB


@full
async def test_a_reply_may_take_longer_than_the_timeout_while_it_arrives():
    data = Random(1).randbytes(line.MIN_REQUEST)
    async with make_sites(Random(1), {"a": 1, "b": 1}) as (a, b):
        await write(a, f=data)
        a.world.network.add_link(len(data) / (1.5 * line.STALL_TIMEOUT), ["from b worker"])
        await a.add(b, MIRROR)
        await sent(a, MIRROR, 4 * line.STALL_TIMEOUT)
        assert await b.files() == {"f": data}


@full
async def test_a_long_fetch_does_not_hide_the_progress_of_the_other_direction():
    async with copying({"f": Random(1).randbytes(4 * MIB)}, SITE) as (a, b, slow):
        await slow.carried(MIB // 4)
        await write(b, note=b"hello")
        await sent(b, SITE, 10)
        assert slow.bytes < 4 * MIB
        assert "note" in await a.files()


@full
async def test_wait_at_a_second_mirror_needs_the_changes_of_the_first_source():
    async with make_sites(Random(1), {"a": 1, "b": 1, "c": 1}) as (a, b, c):
        await a.add(b, MIRROR)
        await b.add(c, MIRROR)
        await sent(c, MIRROR)
        a.cut_off()
        await write(a, file=b"new")
        with pytest.raises(DeadlineExceeded, match=r"not in sync with a .*mirror b has not"):
            await sent(c, MIRROR, 8)
        a.cut_off(cut=False)
        assert await sent(c, MIRROR) == ["c"]
        assert await c.files() == {"file": b"new"}
