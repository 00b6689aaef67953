"""The `redundancy` worker in isolation: its requests, its timing and its check of free space."""

import random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.cluster.map import CHUNK, METADATA, ROLES
from dfs.cluster.settings import ClusterSettings
from dfs.env import Env
from dfs.errors import NoQuorum, Unreachable
from dfs.gossip.effects import MemberSnapshot
from dfs.gossip.messages import member_key
from dfs.metadata.maps.redundancy import LEADER_TIMEOUT, Redundancy
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.chunk_cluster import cluster_map
from dfs.testing.simulator.processes import SimProcesses

pytestmark = pytest.mark.full

FIVE = cluster_map(5)
GIB = 1 << 30


class Cluster:
    """Replies for all nodes, and accepts every proposal."""

    def __init__(self, number=1, owner=1):
        self.keeper = MapKeeper(FIVE)
        self.owner = owner
        self.gone = {}  # (number, role) -> since when
        self.settings = ClusterSettings(60.0).encode()
        self.free = 500 * GIB
        self.reclaimable = (0, 0)  # as the collector on node 2 reports it
        self.asked = []
        self.notes = []
        env = Env(SystemClock(), None, self, SimProcesses(random.Random(1)), random.Random(1))
        self.worker = Redundancy(env, number, self.keeper, self, self.members)
        self.keeper.subscribe(self.worker.map_changed)

    def lose(self, *numbers):
        self.gone.update({(n, role): trio.current_time() for n in numbers for role in ROLES})

    def members(self):
        for node in FIVE.nodes:
            for role in ROLES:
                since = self.gone.get((node.number, role))
                yield MemberSnapshot(
                    member_key(node.number, role), node.number, role, node.node_id, "",
                    "alive" if since is None else "dead", 1, 0, since or 0.0, None,
                )  # fmt: skip

    # -- the map service

    def status(self):
        return {"owner": self.owner}

    async def propose(self, new, note):
        self.notes.append(note)
        self.keeper.offer(new)
        while self.keeper().transition is not None:
            current = self.keeper()
            self.keeper.offer(current.step(METADATA if current.phase(METADATA) else CHUNK))

    # -- replies of the nodes

    async def call(self, address, method, _args=(), _data=b"", **_options):
        self.asked.append(method)
        number, role = next(
            (n.number, role) for n in FIVE.nodes for role in ROLES if n.address(role) == address
        )
        if (number, role) in self.gone:
            raise Unreachable(address)
        if method == "kv.get":
            if self.settings is None:
                raise NoQuorum("their homes are away")
            return ((self.settings,), b"", {}), b""
        if method == "node.members":
            now = trio.current_time()
            rows = [
                {"number": m.number, "role": m.role, "status": m.status, "since": now - m.since}
                for m in self.members()
            ]
            return (tuple(rows),), b""
        assert method == "node.status"
        status = {"used": 60 * GIB, "disk_total": 1000 * GIB, "disk_free": self.free}
        if (number, role) == (2, METADATA):
            status["reclaimable"] = self.reclaimable
        return (status,), b""


async def test_no_requests_are_sent_while_all_nodes_are_up():
    cluster = Cluster()
    assert await cluster.worker.run_once() == 0
    assert cluster.asked == []
    assert cluster.worker.report() == {}


async def test_no_takeover_is_announced_that_cannot_happen():
    cluster = Cluster()
    cluster.keeper.current = cluster_map(3)
    cluster.lose(3)
    await trio.sleep(5)
    assert await cluster.worker.run_once() == 0
    assert cluster.worker.report()["waits"] == (
        "3 replicas need 3 nodes, but without n3 there are 2: bring it back or add a node",
    )


async def test_a_node_is_marked_out_after_the_configured_time_and_back_in_on_return():
    cluster = Cluster()
    cluster.lose(4)
    await trio.sleep(59)
    assert await cluster.worker.run_once() == 0
    assert cluster.worker.report()["away"] == ((4, CHUNK, 59.0), (4, METADATA, 59.0))
    assert "node.members" not in cluster.asked
    await trio.sleep(1)
    assert await cluster.worker.run_once() == 1
    assert cluster.notes == [
        "n4 (metadata) is down and marked out; n4 (chunk) is down and marked out"
    ]
    assert cluster.keeper().out(CHUNK) == (4,)
    cluster.gone.clear()
    assert await cluster.worker.run_once() == 1
    assert cluster.keeper().tables == FIVE.tables


async def test_no_node_is_marked_out_without_free_space():
    cluster = Cluster()
    cluster.lose(4)
    cluster.free = 110 * GIB  # each would get about 15 GiB, and keeps a tenth of its disk
    await trio.sleep(60)
    assert await cluster.worker.run_once() == 0
    (reason,) = cluster.worker.report()["waits"]
    assert "n1 (metadata)" in reason
    assert "too full after re-replication" in reason
    cluster.free = 130 * GIB
    assert await cluster.worker.run_once() == 1


async def test_history_that_will_give_way_does_not_keep_a_node_from_being_marked_out():
    cluster = Cluster()
    cluster.lose(4)
    cluster.free = 110 * GIB
    cluster.reclaimable = (1, 100)
    await trio.sleep(60)
    assert await cluster.worker.run_once() == 0
    cluster.reclaimable = (50, 100)
    assert await cluster.worker.run_once() == 1


async def test_the_default_settings_apply_if_no_replica_of_them_has_ever_answered():
    cluster = Cluster()
    cluster.lose(4)
    cluster.settings = None
    await trio.sleep(ClusterSettings().out_after)
    assert await cluster.worker.run_once() == 1


async def test_unreadable_settings_keep_their_last_known_values():
    cluster = Cluster()
    cluster.lose(4)
    cluster.settings = None
    await trio.sleep(60)
    assert await cluster.worker.run_once() == 0
    cluster.settings = ClusterSettings(70.0).encode()
    assert await cluster.worker.run_once() == 0
    cluster.settings = None
    await trio.sleep(10)
    assert await cluster.worker.run_once() == 1


@pytest.mark.parametrize(("number", "turn"), [(2, 1), (3, 2)])
async def test_the_next_node_acts_when_the_previous_one_does_not(number, turn):
    cluster = Cluster(number)
    cluster.lose(4)
    await trio.sleep(60 + LEADER_TIMEOUT * turn - 1)
    assert await cluster.worker.run_once() == 0
    assert cluster.worker.progress == "handled by n1"
    await trio.sleep(1)
    assert await cluster.worker.run_once() == 1


async def test_the_leader_of_the_map_journal_acts_first_unless_it_is_down():
    cluster = Cluster(1, owner=5)
    cluster.lose(4)
    await trio.sleep(60)
    assert await cluster.worker.run_once() == 0
    assert cluster.worker.progress == "handled by n5"
    cluster = Cluster(1, owner=5)
    cluster.lose(5)
    await trio.sleep(60)
    assert await cluster.worker.run_once() == 1
