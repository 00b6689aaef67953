"""A hung node accepts connections and never answers, whereas a dead node refuses them at once."""

import contextlib
import os
import signal
import time

import pytest

import dfs.blocking
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]
MAX_STEP_SECONDS = (
    4.0  # seconds; without hedging each step waits 3 to 6 s for the node, and there are several
)


@contextlib.contextmanager
def hanging(cluster, node):
    """Both processes of a node are stopped for the length of the block."""
    cluster.kill(node, sig=signal.SIGSTOP)
    try:
        yield
    finally:
        cluster.kill(node, sig=signal.SIGCONT)

    def back():
        return node in cluster.node_status(node)

    wait_until(back, what=f"{node} answers again")


@contextlib.contextmanager
def timed(took, what):
    began = time.monotonic()
    yield
    took[what] = round(time.monotonic() - began, 1)


def test_programs_and_mounts_go_on_when_a_node_hangs(cluster, tmp_path):
    """Each node hangs in turn, including the volume's leader and a new client's first contact."""
    file = cluster.dir / "cluster.json"
    cluster.dfs("volume", "create", "v")
    with dfs.blocking.open_volume(file, "v") as volume:
        volume.write_bytes("old", b"old")
    cluster.dfs("snapshot", "create", "v", "before")
    mnt = cluster.mount("v", tmp_path / "m", "--snapshots")
    took = {}
    for name in cluster.nodes:
        with hanging(cluster, name):
            with timed(took, f"{name} hangs, the past in a mount"):
                assert os.listdir(mnt / ".snapshots" / "before") == ["old"]
            with timed(took, f"{name} hangs, a file in a mount"):
                assert (mnt / "old").read_bytes() == b"old"
            with timed(took, f"{name} hangs, a program"), dfs.blocking.open_volume(file, "v") as v:
                assert "old" in v.list()
                v.write_bytes(name, os.urandom(300_000))
    # Without hedging, most steps are slow.  Under CPU load, one or two may be slow anyway.
    assert sum(seconds >= MAX_STEP_SECONDS for seconds in took.values()) <= 2, took
