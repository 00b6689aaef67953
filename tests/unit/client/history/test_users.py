"""Restricted users read the history of a volume through a node, if their grant has `+history`."""

import errno
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client import states
from dfs.client.history import pins, pool
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.client.opening import find_history, find_volume, open_volume
from dfs.client.registry import open_registry
from dfs.client.snapshots import delete_snapshot, list_snapshots
from dfs.client.volumes.user_access import granted_history, request_pin
from dfs.cluster.map import METADATA
from dfs.dashboard.files import BrowsedVolume
from dfs.dashboard.logins import DashboardUser
from dfs.errors import Forbidden, InvalidArgument, NotFound, UnknownMethod
from dfs.metadata.user_history import MAX_PINS, UserHistoryService
from tests.unit.client.history.support import CHUNKS, keep, past


async def user(p, name="alice"):
    """Connect a user who has the grant `v:rw+history`. Also returns the ID of the volume."""
    info, _ = await find_volume(p.cluster, "v")
    client = p.world.connect(name)
    client.rpc.credential = SimpleNamespace(is_user=True)
    volumes = {info.volume_id: ("v", True)}
    client.rpc.grants = Grants(b"k", volumes=volumes, user=name, history=frozenset({"v"}))
    return client, info.volume_id


async def pins_of_v(p):
    async with open_registry(p.cluster, mode="ro") as volumes:
        return [s for s in await list_snapshots(volumes, "v") if states.is_readers(s.name)]


async def test_a_user_reads_the_own_history_through_a_failover_and_no_other():
    async with past() as p:
        await p.world.create_volume("other")
        await keep(p.cluster, "other", "private")
        async with p.open() as v:
            await v.write_bytes("f", b"old")
            kept = await p.keep(), await p.keep("s", made_by=("operator",))
            await v.remove("f")
        alice, _ = await user(p)
        (leader,) = (m for m in p.world.machines if m.services[METADATA].homes.leads(SYSTEM_VOLUME))
        leader.crash()
        _, points = await find_history(alice, "v")
        assert (*points.history, *points.snapshots) == kept
        async with open_volume(alice, "v", at="s", chunks=CHUNKS, delegate=False) as then:
            assert await then.read_bytes("f") == b"old"
        other, _ = await find_volume(p.cluster, "other")
        for volume in (other.volume_id, SYSTEM_VOLUME):
            with pytest.raises(Forbidden):
                await granted_history(alice, volume)
        (node,) = (n for n in p.world.nodes(METADATA) if n.homes.leads(SYSTEM_VOLUME))
        assert not node.homes.find(SYSTEM_VOLUME).term.core.sessions


async def test_the_snapshots_directory_closes_when_the_right_is_revoked():
    async with past() as p:
        alice, _ = await user(p)
        async with open_volume(alice, "v", chunks=CHUNKS, make=BrowsingFileSystem) as v:
            await v.write_bytes("f", b"old")
            await p.keep("s")
            assert await v.read_bytes(".snapshots/s/f") == b"old"
            alice.rpc.grants = replace(alice.rpc.grants, history=frozenset())
            await trio.sleep(pool.LIST_TTL + 1)
            with pytest.raises(OSError, match=r"v:rw\+history") as caught:
                await v.list(".snapshots")
            assert caught.value.errno == errno.EACCES


async def test_the_snapshots_directory_of_a_hard_mount_waits_out_an_outage():
    async with past() as p:
        await p.keep("s")
        alice, _ = await user(p)
        async with open_volume(alice, "v", chunks=CHUNKS, make=BrowsingFileSystem, hard=True) as v:

            async def heal():
                await trio.sleep(20)
                p.world.network.heal()

            p.world.network.isolate("alice")
            p.world.nursery.start_soon(heal)
            assert [*await v.fs.restore_points.states()] == [b"s"]


async def test_a_long_read_is_pinned_until_it_ends():
    async with past() as p:
        state = await p.keep()
        alice, volume = await user(p)
        info, _ = await find_volume(alice, "v")
        async with pins.reading(alice, info, state, by="dfs get"):
            await trio.sleep(pins.PIN_AFTER + 5)
            (pin,) = await pins_of_v(p)
            assert (pin.root, pin.made_by) == (state.root, ("user alice: dfs get",))
            assert 0 < states.until(pin.name) - alice.clock.time_ns() <= pins.LIFETIME
            assert await granted_history(alice, volume) == ([state], [])
        assert await pins_of_v(p) == []


async def test_pins_are_limited_in_number_and_cannot_outlive_their_restore_point_for_long():
    async with past() as p:
        root = (await p.keep("s")).root
        (alice, volume), (bob, _) = await user(p), await user(p, "bob")
        for n in (*range(MAX_PINS), 0):  # The last request renews a pin.
            await request_pin(alice, volume, n.to_bytes(4), root)
        with pytest.raises(InvalidArgument, match="which is the limit"):
            await request_pin(alice, volume, b"more", root)
        await request_pin(bob, volume, b"more", root)
        await request_pin(bob, volume, bytes(4), None)  # the token of another user's pin
        before = await pins_of_v(p)
        assert len(before) == MAX_PINS + 1
        async with open_registry(p.cluster) as volumes:
            await delete_snapshot(volumes, "v", "s")
        for tree in (root, b"x" * 32):
            with pytest.raises(NotFound, match="has expired"):
                await request_pin(bob, volume, b"more", tree)
        assert await pins_of_v(p) == before


async def test_older_nodes_cause_a_clear_error(monkeypatch):
    monkeypatch.setattr(UserHistoryService, "handlers", lambda _: {})
    async with past() as p:
        alice, _ = await user(p)
        with pytest.raises(UnknownMethod, match="upgrade all nodes"):
            await find_history(alice, "v")


async def test_the_dashboard_shows_a_user_no_restore_point_that_only_a_pin_retains():
    async with past() as p:
        await p.keep("s")
        pin = await p.keep(states.pin_name(pins.SENDING, p.cluster.clock.time_ns() * 2, "ab"))
        alice, _ = await user(p)
        visitor = DashboardUser("alice", alice.rpc.grants)
        found = await BrowsedVolume.find(p.cluster, visitor, "v", "", history=True)
        assert [state.name for state in found.points.by_time()] == ["s"]
        with pytest.raises(NotFound):
            await BrowsedVolume.find(p.cluster, visitor, "v", f"snapshot:{pin.name}")
