"""This release asks a leader of release 0.2 for a checkpoint, as its jobs do during an upgrade."""

import pytest

from dfs.client.registry import open_volume_by_name
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.volume.entries import JOURNALED
from tests.support.clusters.mixedversions import ROOT, Versions

pytestmark = pytest.mark.full


@pytest.fixture
def cluster(released_with_survive, tmp_path):
    versions = Versions(tmp_path)
    versions.tree = released_with_survive
    try:
        yield versions.init().up()
    finally:
        versions.destroy()


async def ask_for_checkpoint(cluster):
    info = await open_volume_by_name(cluster, "v")
    await force_checkpoint(cluster, info.volume_id, JOURNALED)


def test_the_entry_that_the_old_leader_writes_is_read_after_the_upgrade(cluster, tmp_path):
    source = tmp_path / "source"
    source.write_text("stored")
    cluster.dfs("volume", "create", "v")
    cluster.dfs("put", source, "v:/before")
    cluster.ask(ask_for_checkpoint)
    cluster.dfs("put", source, "v:/after")
    cluster.down()

    cluster.tree = ROOT
    cluster.up()
    cluster.dfs("put", source, "v:/upgraded")
    for name in ("before", "after", "upgraded"):
        assert cluster.dfs("cat", f"v:/{name}").stdout == "stored"
    cluster.dfs("fsck", "v")
