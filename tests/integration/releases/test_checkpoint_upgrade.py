"""What a leader of release 0.2 stores and replies when it does not know what it is given."""

import subprocess
import sys

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client.registry import open_volume_by_name
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.volumes.directory_sums import SumsReader
from dfs.cluster.map import METADATA
from dfs.rpc import calls
from dfs.volume.entries import JOURNALED
from dfs.wire.methods import session_rpc
from dfs.wire.volume_fields import VolumeRequest
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

CREATE_WITH_LABELS = """
import sys, trio
from dfs.client.connect import ClusterRef, connect
from dfs.client.registry import create_volume

async def main():
    async with connect(ClusterRef.load(sys.argv[1]), name="program") as cluster:
        await create_volume(cluster, "v", {"leases": "2026", "evicted": ["no"]})

trio.run(main)
"""


@pytest.fixture
def cluster(released_with_survive, tmp_path):
    versions = Versions(tmp_path)
    versions.tree = released_with_survive
    try:
        yield versions.init().up()
    finally:
        versions.destroy()


@pytest.fixture
def source(tmp_path):
    path = tmp_path / "source"
    path.write_text("stored")
    return path


async def volume_of(cluster):
    return (await open_volume_by_name(cluster, "v")).volume_id


async def ask_for_checkpoint(cluster):
    return await force_checkpoint(cluster, await volume_of(cluster), JOURNALED)


async def name_of_leader(cluster):
    volume = await volume_of(cluster)
    known = cluster.get_map()
    address = known.address(METADATA, known.volume_replicas(volume)[0])
    request = VolumeRequest(volume)
    reply, _ = await calls.call(cluster.rpc, address, session_rpc.SYNC, request, timeout=30)
    return known.name_of(reply.leader)


async def read_sums(cluster):
    reader = SumsReader(cluster, await volume_of(cluster))
    return await reader.read_first([ROOT_INO], wait=5)


def test_the_entries_of_the_old_leader_are_read_after_the_upgrade(cluster, source):
    command = [sys.executable, "-c", CREATE_WITH_LABELS, cluster.dir / "cluster.json"]
    environment = cluster.env | {"PYTHONPATH": str(cluster.tree)}
    subprocess.run(command, env=environment, cwd=cluster.tree, check=True)
    names = ["a", "b", "c"]
    for name in names:
        cluster.dfs("put", source, f"v:/{name}")
        cluster.dfs("snapshot", "create", "v", name)  # Each adds a checkpoint with the labels.
    cluster.ask(ask_for_checkpoint)
    cluster.dfs("put", source, "v:/after")
    cluster.down()

    cluster.tree = ROOT
    cluster.up()
    cluster.dfs("put", source, "v:/upgraded")
    for name in (*names, "after", "upgraded"):
        assert cluster.dfs("cat", f"v:/{name}").stdout == "stored"
    cluster.dfs("fsck", "v")


def test_checkpoints_and_sums_from_the_old_leader_are_current(cluster, source):
    cluster.dfs("volume", "create", "v")
    leader = cluster.ask(name_of_leader)
    cluster.exchange(next(node for node in cluster.nodes if node != leader), ROOT)
    cluster.dfs("put", source, "v:/first")
    wait_until(lambda: cluster.ask(read_sums).is_current, 60, "the sums")
    assert cluster.ask(read_sums).sums[ROOT_INO].files == 1

    before = cluster.ask(ask_for_checkpoint)
    cluster.dfs("put", source, "v:/second")
    assert cluster.ask(ask_for_checkpoint).root != before.root
    assert cluster.ask(name_of_leader) == leader
