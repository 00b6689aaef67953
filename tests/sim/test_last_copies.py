"""Commands that give up a disk must not lose the last copy of a chunk that is moving."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import Scheme
from dfs.client.membership import Membership
from dfs.client.registry import open_registry
from dfs.cluster.changes.edits import Remove
from dfs.cluster.map import CHUNK
from dfs.monitor.stopping import objections
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.operator.machines import MachineLayout, MachineRoom, saving_cpu_time
from dfs.testing.operator.user_data import UserData
from dfs.testing.simulator.network import SimNetwork

pytestmark = pytest.mark.full
DATA = Random(1).randbytes(70_000)


@contextlib.asynccontextmanager
async def single_copy(directory):
    """Yield a cluster, the daemon with the only copy of a file, and the other chunkservers.

    The others fetch nothing before the block ends. The file must be readable after the change.
    """
    with saving_cpu_time():
        async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
            room = MachineRoom(MachineLayout(4, 1, Scheme(2, 1)), network, nursery, directory)
            await room.start()
            user = UserData(room, 1)
            async with open_registry(room.connect("founder")) as registry:
                await registry.create("v", {"copies": 1})
            async with user.open("v") as volume:
                await volume.write_bytes("/file", DATA)
            servers = [x for x in room.daemons.values() if x.role == CHUNK]
            *others, holder = sorted(servers, key=lambda x: len(x.service.store.index))
            for other in others:
                other.service.catch_up.pause()
            yield room, holder, others
            for other in others:
                other.service.catch_up.resume()
            with trio.fail_after(120):
                while room.map.transition:  # noqa: ASYNC110 - the map has no event
                    await trio.sleep(1)
            async with user.open("v", mode="ro") as volume:
                assert await volume.read_bytes("/file") == DATA
            nursery.cancel_scope.cancel()


async def test_a_failed_disk_is_kept_while_its_last_copy_waits_for_a_receiver(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("dfs.admin.storage.disks.SALVAGE_TIMEOUT", 1.0)
    async with single_copy(tmp_path) as (room, holder, _):
        holder.service.health.add(lambda: "it is read-only", code="DISK_FAILED")
        with room.disk_commands(holder.member.host) as disks, trio.move_on_after(4):
            await disks.remove(holder.member.name, lost=True)
        assert holder.member.number in room.map.leaving


async def test_a_disk_to_which_the_last_copy_is_moving_must_not_be_erased(tmp_path):
    async with single_copy(tmp_path) as (room, holder, others):
        cluster = room.connect("operator")
        await Membership(cluster).change(room.map, [Remove(holder.member.name)])
        refused = [x for x in others if await objections(cluster, [x.member.name], erase=True)]
    assert refused == [x for x in others if len(x.service.store.index)]
