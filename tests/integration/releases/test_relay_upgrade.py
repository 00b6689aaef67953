"""A client on another machine copies large files over TLS at each stage of an upgrade from 0.5."""

import os
import random

import pytest

from tests.support.clusters.netcluster import NetCluster

pytestmark = [pytest.mark.mount, pytest.mark.full]

SIZE = 24 << 20


def test_both_releases_copy_during_the_upgrade_and_data_leaves_a_new_client_once(
    released_with_fences, tmp_path
):
    releases = {"old": released_with_fences, "new": None}
    net = NetCluster(tmp_path, 3, others=releases, secure=True)
    net.tree = released_with_fences
    with net:
        net.dfs("cluster", "bootstrap")
        net.dfs("volume", "create", "v")
        mounts = {}
        for client, net.tree in releases.items():
            mounts[client] = net.mount("v", tmp_path / client, beside=client)

        def copy_both_ways(stage):
            for writer, reader in (("old", "new"), ("new", "old")):
                name = f"{writer}-{stage}"
                data = random.Random(name).randbytes(SIZE)
                with (mounts[writer] / name).open("wb") as file:
                    file.write(data)
                    os.fsync(file.fileno())
                assert (mounts[reader] / name).read_bytes() == data

        copy_both_ways("before")
        for node in net.nodes:
            net.exchange(node, None)
            copy_both_ways(node)
        for where in mounts.values():
            net.umount(where)

        (tmp_path / "last").write_bytes(random.Random(1).randbytes(SIZE))
        before = net.rig["new"].traffic()
        net.dfs("put", tmp_path / "last", "v:/last", beside="new")
        assert (net.rig["new"].traffic() - before).sent < 2 * SIZE
        net.dfs("fsck", "v")
        assert "Traceback" not in net.logs()
