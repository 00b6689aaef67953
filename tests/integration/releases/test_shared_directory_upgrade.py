"""Nodes and mounts of release 0.3, which knows no oplocks, beside new mounts that share directories."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.support.clusters.meteredmount import (
    LEASE_TIMEOUT,
    MeteredMount,
    acquire_shared_leases,
    assert_sound,
    tree,
)
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.waiting import wait_until
from tests.support.workloads.maildir import deliver_everywhere

pytestmark = [pytest.mark.mount, pytest.mark.slow]

DIRECTORIES = ("tmp", "new")


@pytest.fixture
def cluster(released_with_sites, tmp_path):
    versions = Versions(tmp_path)
    try:
        yield versions.upgraded_from(released_with_sites)
    finally:
        versions.destroy()


def new_mounts(cluster, base):
    cluster.tree = ROOT
    cluster.dfs("volume", "create", "mail")
    mounts = [MeteredMount(cluster, "mail", base / name) for name in "ab"]
    for name in DIRECTORIES:
        (mounts[0] / name).mkdir()
    return mounts


def oplocks(mounts):
    return [mount.metric("claims_total") for mount in mounts]


def test_an_old_mount_ends_the_sharing_and_misses_no_file(cluster, released_with_sites, tmp_path):
    mounts, wanted = new_mounts(cluster, tmp_path), dict.fromkeys(DIRECTORIES)
    acquire_shared_leases(mounts, *DIRECTORIES)
    cluster.tree = released_with_sites
    with ThreadPoolExecutor(1) as pool:
        mounting = pool.submit(cluster.mount, "mail", tmp_path / "old")
        while not wait([mounting], 0.2).done:  # Idle mounts would return their leases.
            wanted |= deliver_everywhere(mounts, f"before{len(wanted)}", 1)
    old, before = mounting.result(), oplocks(mounts)
    wanted |= deliver_everywhere([*mounts, old], "beside", 10)
    assert oplocks(mounts) == before

    def current():
        try:
            return tree(old) == wanted
        except FileNotFoundError:  # A listing of release 0.3 can still name a renamed file.
            return False

    wait_until(current, LEASE_TIMEOUT, "the old mount's caches expire")
    assert tree(mounts[0].path) == wanted
    assert [mount.metric("sessions_total") for mount in mounts] == [1, 1]
    assert_sound(cluster, "mail", old)


def test_sharing_waits_for_the_last_node_and_survives_a_downgrade(
    cluster, released_with_sites, tmp_path
):
    cluster.exchange(cluster.nodes[0], released_with_sites)
    mounts, wanted = new_mounts(cluster, tmp_path), dict.fromkeys(DIRECTORIES)
    wanted |= deliver_everywhere(mounts, "mixed", 20)
    assert oplocks(mounts) == [0, 0]
    cluster.exchange(cluster.nodes[0], ROOT)
    acquire_shared_leases(mounts, *DIRECTORIES)
    wanted |= deliver_everywhere(mounts, "upgraded", 10)
    for mount in mounts:
        mount.umount()
    for node in cluster.nodes:
        cluster.exchange(node, released_with_sites)
    old = cluster.mount("mail", tmp_path / "old")
    wanted |= deliver_everywhere([old], "downgraded", 3)
    assert tree(old) == wanted
    assert_sound(cluster, "mail", old)
