"""Real mounts that create, rename and remove files in the same directories, under oplocks."""

import contextlib
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dfs.client.registry import create_volume
from tests.mount.survivingmount import servers_of
from tests.support.clusters.meteredmount import (
    LEASE_TIMEOUT,
    MeteredMount,
    acquire_shared_leases,
    assert_sound,
    tree,
)
from tests.support.waiting import wait_until
from tests.support.workloads.maildir import deliver_everywhere

pytestmark = [pytest.mark.mount, pytest.mark.full]

FILES = 20
EMPTY = {"tmp": None, "new": None}


@contextlib.contextmanager
def sharing(cluster, base, *options):
    """Two mounts of a new volume that share `tmp` and `new`. The first has these options."""
    volume = base.name.replace("_", "-")
    cluster.ask(lambda c: create_volume(c, volume))
    with contextlib.ExitStack() as stack:
        mounts = []
        for n, flags in enumerate((options, ())):
            mounts.append(MeteredMount(cluster, volume, base / f"m{n}", *flags))
            stack.callback(mounts[-1].umount)
        for name in EMPTY:
            (mounts[0] / name).mkdir()
        acquire_shared_leases(mounts, *EMPTY)
        yield mounts
        assert mounts[1].metric("sessions_total") == 1
        assert_sound(cluster, volume, mounts[1].path)


def counts(mount):
    return mount.metric("oplocks_total"), mount.metric("transactions_total")


@pytest.mark.both_transports
def test_deliveries_use_oplocks_and_the_other_mount_sees_each_at_once(sides, tmp_path):
    with sharing(sides.cluster, tmp_path) as (one, two):
        wanted, batches = dict(EMPTY), []

        def deliveries_use_oplocks():
            """A pause of a few seconds ends the leases, so only an unbroken batch can tell."""
            before = counts(one)
            wanted.update(deliver_everywhere([one, two], f"mail{len(batches)}", FILES))
            oplocks, validated = (now - then for now, then in zip(counts(one), before, strict=True))
            batches.append((oplocks, validated))
            return oplocks >= FILES > validated

        wait_until(
            deliveries_use_oplocks,
            LEASE_TIMEOUT,
            lambda: f"(oplocks, validated transactions) are {batches}",
            interval=0.01,
        )
        for writer, reader in [(one, two), (two, one)] * 3:
            before = (reader / "new").stat()
            (writer / "new/turn").write_text("first")
            after = (reader / "new").stat()
            assert after.st_mtime_ns > before.st_mtime_ns
            assert after.st_mtime_ns == (writer / "new").stat().st_mtime_ns
            assert (reader / "new/turn").read_text() == "first"
            (writer / "new/turn").write_text("other")
            assert (reader / "new/turn").read_text() == "other"
            (writer / "new/turn").rename(writer / "tmp/turn")
            assert "turn" in os.listdir(reader / "tmp")
            (writer / "tmp/turn").unlink()
            assert not (reader / "tmp/turn").exists()
        assert tree(one.path) == tree(two.path) == wanted


def deliver_until(event, mounts, prefix):
    delivered = {}
    while not (delivered and event.is_set()):
        delivered |= deliver_everywhere(mounts, f"{prefix}.{len(delivered)}", 2 * FILES)
    return delivered


@pytest.mark.kernel_transport("--survive ignores the transport")
def test_a_killed_mount_process_loses_no_delivery_and_no_name_has_two_winners(sides, tmp_path):
    with sharing(sides.cluster, tmp_path, "--survive") as mounts, ThreadPoolExecutor(1) as pool:
        wanted, survivor = dict(EMPTY), mounts[0]
        for life in range(2):
            acquire_shared_leases(mounts, *EMPTY)
            serving, begun = servers_of(survivor.pid)[-1], survivor.metric("oplocks_total") + 5
            killed = threading.Event()
            work = pool.submit(deliver_until, killed, mounts, f"life{life}")
            try:
                wait_until(
                    lambda n=begun: survivor.metric("oplocks_total") > n,
                    LEASE_TIMEOUT,
                    "oplocks",
                    interval=0.01,
                )
                os.kill(serving, signal.SIGKILL)
            finally:
                killed.set()
            wanted |= work.result()
            assert tree(survivor.path) == tree(mounts[1].path) == wanted
