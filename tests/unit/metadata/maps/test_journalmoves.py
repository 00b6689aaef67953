"""Volumes move to where the newest map has them."""

from types import SimpleNamespace

import pytest
import trio

from dfs.metadata.maps.journalmoves import JournalMoves
from dfs.testing.sync.small_maps import transition

VOLUMES = [bytes([i]) * 16 for i in range(50)]


class FakeReplica:
    """A volume replica that must become the leader first."""

    def __init__(self, meanwhile):
        self.meanwhile = meanwhile
        self.asked = []
        self.journal = SimpleNamespace(members=(1, 2, 3), config_version=1)

    def is_leader(self):
        return False

    async def take_over(self):
        self.meanwhile()
        await trio.lowlevel.checkpoint()

    async def configure(self, members, **_):
        self.asked.append(members)


@pytest.mark.parametrize("changes", [False, True])
async def test_a_volume_is_not_moved_by_an_outdated_map(changes):
    before, moving, *_ = transition()
    volume = next(v for v in VOLUMES if before.volume_replicas(v) != moving.volume_replicas(v))
    current = before
    replica = FakeReplica(lambda: change() if changes else None)

    def change():
        nonlocal current
        current = moving

    async def call(address, _method, _args, _data, **_):
        node = next(n for n in before.nodes if n.metadata_addr == address)
        return ("metadata", node.number, node.node_id, before.epoch), b""

    env = SimpleNamespace(rpc=SimpleNamespace(call=call))
    volumes = SimpleNamespace(find=lambda _: replica)
    moves = JournalMoves(env, 1, lambda: current, None, volumes)
    await moves._move(volume, before)
    assert replica.asked == ([] if changes else [before.volume_replicas(volume)])
