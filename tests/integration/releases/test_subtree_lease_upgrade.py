"""A rolling upgrade from the last release without subtree leases, the way back, and up again."""

import contextlib
import time

import pytest

from tests.support.clusters.meteredmount import (
    MeteredMount,
    acquire_write_leases,
    assert_sound,
    tree,
)
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.waiting import wait_until
from tests.support.workloads.syncedwriter import Writer

pytestmark = [pytest.mark.mount, pytest.mark.full]


@pytest.fixture
def old_cluster(released_with_survive, tmp_path):
    cluster = Versions(tmp_path)
    cluster.tree = released_with_survive
    try:
        yield cluster.init().up()
    finally:
        cluster.destroy()


def wait_for_progress(writers):
    """Wait until each writer has synced two more files."""
    for writer, count in [(writer, len(writer.written) + 2) for writer in writers]:
        wait_until(lambda w=writer, n=count: w.errors or len(w.written) >= n, 60, "more files")
        assert writer.errors == []


@contextlib.contextmanager
def writing(wanted, *directories):
    """Sync files in new top-level directories during the block, and add them to the tree `wanted`."""
    writers = [Writer(directory) for directory in directories]
    for directory in directories:
        directory.mkdir()
    for writer in writers:
        writer.start()
    try:
        wait_for_progress(writers)
        yield writers
        wait_for_progress(writers)
    finally:
        for writer in writers:
            writer.over = True
        for writer in writers:
            writer.join()
    for writer in writers:
        assert writer.errors == []
        wanted[writer.where.name] = None
        wanted |= {f"{path.parent.name}/{path.name}": d for path, d in writer.written.items()}


def assert_no_subtree_leases(places):
    """Work for several times as long as it takes to get leases from a new cluster."""
    rounds, end = 0, time.monotonic() + 2
    while rounds < 20 or time.monotonic() < end:
        for mount, directory in places:
            mount.writes_locally(directory)
            assert mount.metric("subtree_leases") == 0
        rounds += 1


def write_under_leases(wanted, mounts, prefix):
    """Leave unsynced changes in a new directory of each mount, which holds a lease on it."""
    places = [(mount, f"{prefix}{n}") for n, mount in enumerate(mounts)]
    for mount, directory in places:
        (mount / directory).mkdir()
    acquire_write_leases(*places)
    for mount, directory in places:
        wanted[directory] = None
        for name in (f"{directory}/f{n}" for n in range(20)):
            wanted[name] = name.encode()
            (mount / name).write_text(name)


def test_old_and_new_mounts_write_through_an_upgrade_and_a_downgrade(old_cluster, tmp_path):
    cluster, released, wanted = old_cluster, old_cluster.tree, {}
    # An old mount keeps all subtrees of its volume from being leased. Only a volume without one
    # can therefore show that the nodes' release matters.
    for volume in ("mixed", "modern"):
        cluster.dfs("volume", "create", volume)
    old = cluster.mount("mixed", tmp_path / "old")
    cluster.tree = ROOT
    new = MeteredMount(cluster, "mixed", tmp_path / "new")
    places = [(MeteredMount(cluster, "modern", tmp_path / name), name) for name in "ab"]
    for mount, name in places:
        (mount / name).mkdir()

    with writing(wanted, old / "by-old", new / "by-new") as writers:
        for node in cluster.nodes:
            if node == cluster.nodes[-1]:
                cluster.exchange(node, released)  # After this restart, a new node is the leader.
            assert_no_subtree_leases(places)
            cluster.exchange(node, ROOT)
            wait_for_progress(writers)
        acquire_write_leases(*places)
    for mount, _ in places:
        assert mount.metric("sessions_total") == 1
        mount.umount()
    assert new.metric("sessions_total") == 1

    # An old mount that arrives later recalls the subtree leases, of which it knows nothing.
    cluster.umount(old)
    mounts = new, MeteredMount(cluster, "mixed", tmp_path / "second")
    write_under_leases(wanted, mounts, "recalled")
    cluster.tree = released
    cluster.mount("mixed", old)
    assert tree(old) == wanted
    cluster.tree = ROOT
    cluster.umount(old)

    # The downgrade, after new mounts that held their leases until they were unmounted.
    write_under_leases(wanted, mounts, "held")
    for mount in mounts:
        mount.umount()
    for node in cluster.nodes:
        cluster.exchange(node, released)
    cluster.mount("mixed", old)
    assert tree(old) == wanted
    for name in ("held0/by-old", "held1/by-old"):
        wanted[name] = b"after the downgrade"
        (old / name).write_bytes(wanted[name])
    assert_sound(cluster, "mixed", old)
    cluster.umount(old)

    cluster.down()
    cluster.tree = ROOT
    cluster.up()
    mounts = [MeteredMount(cluster, "mixed", tmp_path / f"again{n}") for n in range(2)]
    write_under_leases(wanted, mounts, "again")
    assert tree(mounts[0].path) == wanted
    assert_sound(cluster, "mixed", mounts[0].path)
