"""Changes have arrived only if they are applied and readable, and a removal respects that."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from dfs.chunkserver import status
from dfs.client.registry import open_registry
from dfs.cluster.map import CHUNK
from dfs.errors import Busy, DeadlineExceeded, InvalidArgument
from dfs.geo import control, departure, fetch, linking
from dfs.geo.peer_reader import PeerReader
from dfs.geo.settings import require_links
from dfs.testing.geo import site_cluster
from dfs.testing.geo.site_cluster import VOLUME, make_sites
from dfs.wire.geo_report import MIRROR, SITE
from tests.sim.linked_sites import chunks_of, linked, sent, write
from tests.support.clusters.decay import rot

pytestmark = pytest.mark.full
DATA = Random(1).randbytes(200_000)


async def prepare_removal(volumes, volume, name):
    info = await volumes.find(volume)
    return await departure.prepare_removal(volumes, info, require_links(info), name)


async def unlink(volumes, volume, name):
    await linking.unlink(volumes, await volumes.find(volume), [name], leave=False)


@asynccontextmanager
async def repeating(action):
    """Run `action(n)` ten times a second during the block."""
    stop = trio.Event()

    async def repeat():
        number = 0
        while not stop.is_set():
            await action(number := number + 1)
            await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(repeat)
        yield
        stop.set()


async def test_lines_that_a_busy_log_lacks_have_not_arrived(monkeypatch):
    monkeypatch.setattr(departure, "LAST_EXCHANGE", 6)
    async with linked() as (a, b):
        await a.operate(control.set_policy, ["log=union"])
        await write(a, log=b"start\n")
        await sent(a)
        async with (
            a.mount() as volume,
            volume.open("log", "ab") as log,
            repeating(lambda n: log.write(b"a %d\n" % n)),
        ):
            async with b.mount() as there, there.open("log", "ab") as file:
                await file.write(b"from b\n")
            with pytest.raises(DeadlineExceeded, match="/log lacks the changes of another site"):
                await sent(b, timeout=18)
            with pytest.raises(Busy, match="--force"):
                await a.operate(prepare_removal, "b")
            await a.operate(unlink, "b")
            with pytest.raises(Busy, match="1 file of volume v may lack changes"):
                await a.operate(prepare_removal, "a")
        assert await a.operate(prepare_removal, "a") == []
        assert b"from b\n" in (await a.files())["log"]


async def test_a_directory_that_is_busy_at_both_sites_delays_no_arrival():
    async with (
        linked() as (a, b),
        a.mount() as here,
        b.mount() as there,
        repeating(lambda n: here.write_bytes(f"a{n}", b"x")),
        repeating(lambda n: there.write_bytes(f"b{n}", b"x")),
    ):
        await trio.sleep(3)
        await here.write_bytes("report", b"done")
        await sent(a, timeout=15)
        assert await there.read_bytes("report") == b"done"


async def decay(site):
    assert rot(site.world.machines, DATA) == 1
    await site.world.nodes(CHUNK)[0].scrub.run_once()


@pytest.mark.parametrize(("role", "damaged"), [(MIRROR, "b"), (MIRROR, "a"), (SITE, "b")])
async def test_a_lost_chunk_is_fetched_from_the_peer(role, damaged):
    async with linked(role) as (a, b):
        await write(a, ledger=DATA)
        await sent(a, role)
        site = a if damaged == "a" else b
        await decay(site)
        await trio.sleep(25)
        assert await site.files() == {"ledger": DATA}
        assert (await site.operate(control.current_report)).errors == {}


@pytest.mark.parametrize("role", [MIRROR, SITE])
async def test_chunks_that_vanish_with_their_disk_have_not_arrived_until_they_are_back(role):
    async with linked(role) as (a, b):
        await write(a, ledger=DATA)
        await sent(a, role)
        await b.world.nodes(CHUNK)[0].store.drop(await chunks_of(b, "ledger"))
        await b.power_cut(0)  # No chunkserver knows that the chunk has existed.
        await sent(a, role)
        a.cut_off()
        assert await b.files() == {"ledger": DATA}


@pytest.mark.parametrize("role", [MIRROR, SITE])
async def test_a_chunk_beyond_the_limit_of_the_reports_is_fetched_too(role, monkeypatch):
    monkeypatch.setattr(status, "MAX_LOST_IDS", 0)
    async with linked(role) as (a, b):
        await write(a, ledger=DATA)
        await sent(a, role)
        await decay(b)
        await trio.sleep(25)
        assert await b.files() == {"ledger": DATA}


async def test_a_disk_that_is_lost_during_a_transfer_is_noticed(monkeypatch):
    monkeypatch.setattr(fetch, "BATCH_CHUNKS", 1)
    read_encoded = PeerReader.read_encoded
    asked = []
    may_go_on = trio.Event()

    async def stalling(self, chunk_id):
        asked.append(chunk_id)
        if len(asked) > 1:
            await may_go_on.wait()
        return await read_encoded(self, chunk_id)

    monkeypatch.setattr(PeerReader, "read_encoded", stalling)
    async with linked(MIRROR) as (a, b):
        b.cut_off()
        await write(a, first=DATA, second=DATA[::-1])
        await trio.sleep(3)
        b.cut_off(cut=False)
        await trio.sleep(20)
        assert len(asked) == 2
        await b.world.nodes(CHUNK)[0].store.drop(asked[:1])
        await b.power_cut(0)
        await trio.sleep(10)
        may_go_on.set()
        await sent(a, MIRROR)
        a.cut_off()
        assert await b.files() == {"first": DATA, "second": DATA[::-1]}


async def test_a_mirror_is_behind_while_no_cluster_has_a_chunk_of_its_files():
    async with linked(MIRROR) as (a, b):
        await write(a, ledger=DATA)
        await sent(a, MIRROR)
        for site in a, b:
            await decay(site)
        await trio.sleep(15)
        with pytest.raises(DeadlineExceeded, match="lost 1 chunk of the volume"):
            await sent(a, MIRROR, timeout=5)
        async with a.mount() as volume:
            await volume.remove("ledger")
        await sent(a, MIRROR)


async def test_a_peer_is_not_asked_for_the_chunks_of_other_volumes(monkeypatch):
    asked = []
    read_encoded = PeerReader.read_encoded

    def recording(self, chunk_id):
        asked.append(chunk_id)
        return read_encoded(self, chunk_id)

    monkeypatch.setattr(PeerReader, "read_encoded", recording)
    async with linked(MIRROR) as (a, b):
        await write(a, ledger=DATA[::-1])
        await sent(a, MIRROR)
        client = site_cluster.chunk_client(b.connect(), {"salt": bytes(16)})
        await client.put(DATA, durable=True)
        await decay(b)
        await trio.sleep(25)
        assert b.world.nodes(CHUNK)[0].status()["lost"] == 1
        assert asked == await chunks_of(a, "ledger")


async def test_a_hub_is_removed_only_after_the_others_are_linked():
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        for other in b, c:
            await a.add(other, SITE)
        await sent(a)
        await trio.sleep(3)
        for site in a, b:
            with pytest.raises(InvalidArgument, match="removing a would separate b from c"):
                await site.operate(prepare_removal, "a")

        a.cut_off()
        b.start_worker()  # It has forgotten the reports of the hub.
        await trio.sleep(15)
        with pytest.raises(InvalidArgument, match="removing a would separate b from c"):
            await b.operate(prepare_removal, "a")

        async with open_registry(b.connect()) as here, open_registry(c.connect()) as there:
            ends = linking.LinkEnd(here, VOLUME), linking.LinkEnd(there, VOLUME)
            await linking.link_sites(*ends, site_cluster._credential)
        (warning,) = await b.operate(prepare_removal, "a")
        assert "nothing is exchanged with a" in warning


async def test_a_removal_first_exchanges_the_last_changes():
    async with linked() as (a, b):
        await write(a, f=b"1")
        await write(b, g=b"2")
        assert await a.operate(prepare_removal, "b") == []
        a.cut_off()
        assert await a.files() == await b.files() == {"f": b"1", "g": b"2"}
