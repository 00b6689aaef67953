"""The daemons of a single Kubernetes node get SIGTERM together with the programs that need them."""

import signal
from random import Random

import pytest

from dfs.daemon.stopping import VARIABLE
from tests.support.clusters.localcluster import LocalCluster, wait_gone
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full, pytest.mark.kernel_transport("about daemons")]


@pytest.fixture
def single(tmp_path):
    cluster = LocalCluster(tmp_path, nodes=1)
    cluster.env |= {VARIABLE: "worker", "NODE_NAME": "worker"}
    try:
        cluster.init().up().dfs("volume", "create", "data")
        yield cluster
    finally:
        cluster.destroy()


def begin_reboot(cluster):
    """Signal the daemons twice, as their containers do, and return their process IDs."""
    (node,) = cluster.nodes
    daemons = cluster.pids(node)
    cluster.kill(node, sig=signal.SIGTERM)
    wait_until(
        lambda: all("SIGTERM" in cluster.log(node, role) for role in cluster.roles),
        60,
        cluster.logs,
    )
    cluster.kill(node, sig=signal.SIGTERM)
    return daemons


def test_daemons_serve_until_the_mounts_of_their_machine_have_ended(single, tmp_path):
    mount = single.mount("data", tmp_path / "here")
    single.env["NODE_NAME"] = "worker-2"
    single.mount("data", tmp_path / "elsewhere")
    state = Random(1).randbytes(1 << 20)

    daemons = begin_reboot(single)
    (mount / "state").write_bytes(state)
    single.umount(mount)
    for pid in daemons:
        wait_gone(pid)

    assert single.up().dfs("cat", "data:/state", text=False).stdout == state


def test_sigint_stops_the_daemons_despite_a_mount(single, tmp_path):
    single.mount("data", tmp_path / "here")
    daemons = begin_reboot(single)
    (node,) = single.nodes

    single.kill(node, sig=signal.SIGINT)
    for pid in daemons:
        wait_gone(pid)

    assert all("dfs.daemon: stopped" in single.log(node, role) for role in single.roles)
    single.up()  # for the unmount
