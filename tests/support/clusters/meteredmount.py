"""Real mounts whose leases a test observes through their metrics, and ways to acquire leases.

A test cannot request a lease. It can only behave like a program that deserves one, until the
metrics show the lease.
"""

import json
import os
import re
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor, wait
from urllib.error import URLError

from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.client.session.leases.lease_planner import READ_AFTER
from dfs.client.session.leases.name_changes import SHARE_AFTER
from dfs.fuse.protocol import Opcode
from tests.support.clusters.localcluster import free_ports, mount_process
from tests.support.waiting import wait_until

LEASE_TIMEOUT = 90  # seconds; a contended directory is not requested for up to a minute
PROMPT = LEASE_SECONDS - 2  # An operation that takes longer has waited for a lease to expire.
SAMPLE = re.compile(r'^dfs_(?:mount_|fuse_requests_total\{kind=")(\w+)\S* (\S+)', re.MULTILINE)


class MeteredMount:
    """A mount that serves metrics. `mount / name` is a path in it."""

    def __init__(self, cluster, volume, where, *options, port=None):
        self.cluster = cluster
        self._port = port or free_ports(1)
        self._pid_file = where.with_suffix(".pid")
        self.path = cluster.mount(
            volume, where, f"--metrics={self._port}", f"--pid-file={self._pid_file}", *options
        )

    def __truediv__(self, name):
        return self.path / name

    @property
    def pid(self):
        """The mount process, or its supervisor."""
        return int(self._pid_file.read_text())

    @property
    def server(self):
        """The process that serves requests."""
        return mount_process(self.pid)

    def metric(self, name):
        """The value of `dfs_mount_NAME`, or the count of FUSE requests of the kind NAME."""
        samples = {}

        def scrape():
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/metrics") as reply:
                    samples.update(SAMPLE.findall(reply.read().decode()))
            except URLError as e:  # The successor of a killed process serves files first.
                if not isinstance(e.reason, ConnectionRefusedError):
                    raise
            return samples

        wait_until(scrape, what=f"the metrics of {self.path}")
        if name.upper() in Opcode.__members__:  # A kind of request is listed once it has occurred.
            samples.setdefault(name, 0)
        return int(float(samples[name]))

    def writes_locally(self, directory):
        """Change the directory and undo it; returns whether a subtree lease covered both steps."""
        before = self.metric("transactions_total")
        (self / directory / "probe").mkdir()
        (self / directory / "probe").rmdir()
        return self.metric("subtree_leases") > 0 and self.metric("transactions_total") == before

    def umount(self):
        if self.path in self.cluster.mounts:
            self.cluster.umount(self.path)
            self.cluster.mounts.remove(self.path)


def acquire_write_leases(*places):
    """Work in each (mount, directory) in turn, until write leases on subtrees cover them all.

    At least two mounts must take part, because a lone writer gets the lease on the whole volume.
    """
    give_up = time.monotonic() + LEASE_TIMEOUT
    while not all(found := [mount.writes_locally(directory) for mount, directory in places]):
        assert time.monotonic() < give_up, f"write leases on {[d for _, d in places]}: {found}"
        time.sleep(0.02)


def try_to_share(mounts, directory):
    """Change a directory on each mount in turn; returns whether all of them have used oplocks."""
    before = [mount.metric("claims_total") for mount in mounts]
    for _ in range(SHARE_AFTER):
        for n, mount in enumerate(mounts):
            (mount / directory / f"probe{n}").symlink_to("nowhere")
            (mount / directory / f"probe{n}").unlink()
    return all(m.metric("claims_total") > n for m, n in zip(mounts, before, strict=True))


def acquire_shared_leases(mounts, *directories):
    """Work in these directories until all the mounts share them."""
    wait_until(
        lambda: sum(try_to_share(mounts, each) for each in directories) == len(directories),
        LEASE_TIMEOUT,
        f"shared leases on {directories}",
    )


def acquire_read_lease(mount, file):
    """Open the file again and again, until the mount's only lease is a read lease."""
    give_up = time.monotonic() + LEASE_TIMEOUT
    while True:
        for _ in range(READ_AFTER):
            (mount / file).read_bytes()
        if (mount.metric("subtree_leases"), mount.metric("delegated")) == (1, 0):
            return
        assert time.monotonic() < give_up, f"no read lease on {file}"
        time.sleep(0.02)


def promptly(*calls):
    """Run the calls at the same time, and fail if one of them waits for a lease to expire."""
    with ThreadPoolExecutor(len(calls)) as pool:
        futures = [pool.submit(call) for call in calls]
        _, late = wait(futures, PROMPT)
    assert not late, f"calls {[futures.index(each) for each in late]} took over {PROMPT} s"
    return [future.result() for future in futures]


def revocations(cluster):
    """How often a leader has closed the session of a holder that did not return its lease."""
    return "".join(map(cluster.log, cluster.nodes)).count("did not return its")


def write_synced(path, data):
    with open(path, "wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def tree(top):
    """Relative path -> content, or None for a directory."""
    found = top.rglob("*")
    return {str(p.relative_to(top)): None if p.is_dir() else p.read_bytes() for p in found}


def assert_sound(cluster, volume, top):
    """`dfs fsck`, which compares the usage with a recount, agrees with the tree at `top`."""
    sizes = {p.stat().st_ino: p.stat().st_size if p.is_file() else 0 for p in top.rglob("*")}
    wanted, reports = (len(sizes) + 1, sum(sizes.values())), []

    def agrees():
        reports.append(report := json.loads(cluster.dfs("fsck", "--json", volume).stdout))
        assert report["ok"], report
        return (report["inodes"], report["bytes"]) == wanted

    # On a shared volume, a removed file counts until its orphan is purged in the background.
    wait_until(
        agrees, LEASE_TIMEOUT, lambda: f"(inodes, bytes) are {wanted}, but not in {reports[-1]}"
    )
