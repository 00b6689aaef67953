"""Pins keep restore points while they are in use."""

from copy import copy

import pytest
import trio

from dfs.client.history import pins
from dfs.client.history.restore_points import reference
from dfs.client.registry import delete_volume, list_volumes, open_registry
from dfs.client.snapshots import list_snapshots
from dfs.client.states import until
from dfs.errors import FsError, InUse
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from tests.unit.client.history.support import past


def test_a_pin_says_until_when_it_is_needed():
    assert until("reading-until-20261224T180000Z-5f2c") == 1_798_135_200 * 10**9
    assert until("sending-until-20261224T180000Z-5f2c") == 1_798_135_200 * 10**9


@pytest.mark.parametrize(
    "name", ["", "monday", "sending-until-20269924T180000Z-5f2c", "sending-until-20261224T180000Z"]
)
def test_other_snapshots_never_expire(name):
    assert until(name) is None


async def snapshots(p):
    async with open_registry(p.cluster) as volumes:
        return [state.name for state in await list_snapshots(volumes, "v")]


async def fail_while_reading(p, pin):
    async with p.open(at=pin):
        await trio.sleep(20)
        assert len(await snapshots(p)) == 3
        raise ZeroDivisionError


@pytest.mark.full
@pytest.mark.parametrize("pinned", [True, False])
async def test_a_pinned_restore_point_outlives_its_retention(pinned, monkeypatch):
    if not pinned:
        monkeypatch.setattr(pins, "PIN_AFTER", 1e9)
    async with past() as p:
        async with p.open() as v:
            await v.write_bytes("file", bytes(range(256)) * 1000)
            state = await p.keep()
            await v.remove("file")
        counts = RefCounts(":memory:")
        async with p.open(at=reference(state)) as then, p.open(at=reference(state)) as other:
            await trio.sleep(20)
            assert len(await snapshots(p)) == 2 * pinned
            for _ in range(6):  # the policy asks for no history at all
                await GcCycle(p.cluster, counts, urgent=True).run()
                await trio.sleep(1)
            if not pinned:
                with pytest.raises(FsError, match="is gone"):
                    await then.read_bytes("file")
                return
            assert len(await then.read_bytes("file")) == 256_000
            with pytest.raises(ZeroDivisionError):  # as it is, not in a group
                await fail_while_reading(p, (await snapshots(p))[0])
            assert len(await other.read_bytes("file")) == 256_000
        assert await snapshots(p) == []


@pytest.mark.full
async def test_a_volume_can_be_deleted_after_the_reader_of_its_history_has_died():
    async with past() as p:
        async with p.open() as v:
            await v.write_bytes("file", b"1")
            state = reference(await p.keep())
        reader = copy(p)
        reader.cluster = p.world.connect("reader")
        killed = trio.CancelScope()

        async def read():
            with killed:
                async with reader.open(at=state, user="dfs cat"):
                    await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.sleep(20)
            (first,) = await snapshots(p)
            with pytest.raises(InUse, match="its history is being read by dfs cat on "):
                await delete_volume(p.cluster, "v")
            (second,) = await snapshots(p)
            assert second != first  # this shows that the reader is alive
            p.world.network.endpoint("reader").close()
            killed.cancel()
        assert await snapshots(p) == [second]
        await delete_volume(p.cluster, "v")
        assert await list_volumes(p.cluster) == []


@pytest.mark.full
async def test_a_long_running_reader_renews_its_pin(monkeypatch):
    monkeypatch.setattr(pins, "LIFETIME", 400 * 10**9)  # a day would take a minute here
    monkeypatch.setattr(pins, "RENEW", 100 * 10**9)
    async with past() as p:
        async with p.open() as v:
            await v.write_bytes("file", b"1")
            state = await p.keep()
        async with p.open(at=reference(state)):
            await trio.sleep(20)
            (first,) = await snapshots(p)
            for _ in range(5):
                await trio.sleep(101)
                (last,) = await snapshots(p)
            assert until(last) >= until(first) + pins.LIFETIME
        assert await snapshots(p) == []
