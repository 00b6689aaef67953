"""Nothing has format 6 before `dfs kv upgrade`, and release 0.5 does no harm afterwards."""

import contextlib

import pytest

from dfs.client.registry import open_volume_by_name
from dfs.client.session.session import open_session
from tests.support.clusters.geoclusters import LoopbackSite
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

WAIT = 120  # seconds


class UpgradedSite(LoopbackSite, Versions):
    """A cluster that can change its release."""


@contextlib.contextmanager
def created_by(tree, base, nodes=1):
    cluster = UpgradedSite(base, "old", nodes)
    cluster.tree = tree
    try:
        yield cluster.init().up()
    finally:
        cluster.tree = ROOT
        cluster.destroy()


def allows_format_6(cluster, volume):
    """What a writer of this release learns that opens the volume now."""

    async def ask(connected):
        info = await open_volume_by_name(connected, volume)
        async with open_session(connected, info.volume_id) as session:
            await session.refresh()
            return session.allows_format_6

    return cluster.ask(ask)


@pytest.mark.full_only
def test_a_volume_waits_for_the_upgrade_of_its_mirror(seoul, released_with_fences, tmp_path):
    for volume in ("mirrored", "alone"):
        seoul.dfs("volume", "create", volume)
        wait_until(lambda v=volume: allows_format_6(seoul, v), WAIT, seoul.logs)
    with created_by(released_with_fences, tmp_path) as mirror:
        seoul.add("mirror", "mirrored", mirror)
        wait_until(lambda: not allows_format_6(seoul, "mirrored"), WAIT, seoul.logs)
        assert allows_format_6(seoul, "alone")
        mirror.exchange("node1", ROOT)
        seoul.wait("mirror", "mirrored")
        assert not allows_format_6(seoul, "mirrored")
        mirror.dfs("kv", "upgrade")
        wait_until(lambda: allows_format_6(seoul, "mirrored"), WAIT, seoul.logs)
