"""Large files cross TLS to the daemons of an earlier release, also while a chunkserver is stopped."""

import os
import random
import signal

import pytest

from tests.support.clusters.netcluster import NetCluster

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_released_daemons_store_what_threads_send(released_with_survive, tmp_path):
    data = random.Random(1).randbytes(24 << 20)
    net = NetCluster(tmp_path, 3, secure=True)
    net.tree = released_with_survive
    with net:
        net.dfs("cluster", "bootstrap")
        net.dfs("volume", "create", "v")
        net.tree = None
        where = net.mount("v", tmp_path / "m")
        stopped = net.pid("node3", "chunkserver")
        with (where / "f").open("wb") as file:
            file.write(data[: 4 << 20])
            os.fsync(file.fileno())
            os.kill(stopped, signal.SIGSTOP)
            try:
                file.write(data[4 << 20 :])
                os.fsync(file.fileno())
            finally:
                os.kill(stopped, signal.SIGCONT)
        net.umount(where)
        for tree in (None, released_with_survive):
            net.tree = tree
            assert net.dfs("cat", "v:/f", text=False).stdout == data
