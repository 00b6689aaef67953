"""The kernel's requests to a mount, as counted by its metrics."""

import contextlib
import os
import re
import subprocess
import time
import urllib.request

import pytest

from dfs.client.session.commit.write_lease import LEASE_SECONDS
from tests.support.clusters.localcluster import free_ports
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("is about our own transport")]
LONG_VALIDITY = pytest.mark.needs("Linux 6.2")  # before, names are valid for only a second
REQUEST = re.compile(r'^dfs_fuse_requests_total\{kind="(\w+)"\} (\S+)', re.MULTILINE)


def page(port):
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
        return answer.read().decode()


def requests(port):
    """The number of requests of each kind."""
    return {kind: int(float(count)) for kind, count in REQUEST.findall(page(port))}


@pytest.mark.full
def test_a_mount_counts_kernel_requests(sides):
    port = free_ports(1)
    mnt = sides.mount("counted", f"--metrics={port}", "--transport=kernel")
    before = requests(port)
    for n in range(10):
        (mnt / f"file{n}").mkdir()
    after = requests(port)
    assert after["mkdir"] - before.get("mkdir", 0) == 10
    assert "dfs_mount_delegated" in page(port)
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/healthz") as answer:
        assert answer.status == 200
    (sides.base / "no-metrics").mkdir()
    refused = sides.cluster.refused(
        "mount", "counted", sides.base / "no-metrics", f"--metrics={port}"
    )
    assert f"127.0.0.1:{port}" in refused
    sides.umount("counted", f"--metrics={port}", "--transport=kernel")


def delegated(port):
    """Wait until the mount holds the volume's write lease."""
    wait_until(lambda: "dfs_mount_delegated 1.0" in page(port), 30, "the delegation")


def look(path):
    """What a program sees of a name."""
    try:
        found = os.stat(path)
    except FileNotFoundError:
        return None
    return found.st_ino, found.st_mode


@pytest.mark.full
@LONG_VALIDITY
def test_a_sole_mount_caches_lookups_until_another_mount_makes_a_change(sides):
    """Nothing that the kernel relies on outlasts the first change by another mount."""
    port = free_ports(1)
    options = f"--metrics={port}", "--transport=kernel", "--no-survive"  # for long validity
    mnt = sides.mount("alone", *options)
    below = mnt / "d" / "below"
    below.mkdir(parents=True)
    for n in range(20):
        (mnt / "d" / f"f{n}").write_text("x")
    delegated(port)
    names = [mnt / "d" / f"{kind}{n}" for n in range(20) for kind in ("f", "none")]
    seen = [look(name) for name in names]
    before = requests(port)
    for _ in range(4):
        time.sleep(0.6)  # it was a second once
        assert [look(name) for name in names] == seen
        assert len(os.listdir(mnt / "d")) == 21
    after = requests(port)
    for kind in ("lookup", "getattr", "readdirplus"):
        assert after[kind] - before.get(kind, 0) < 10, kind

    subprocess.run(["mount", "-t", "tmpfs", "below", below], check=True)
    with open(mnt / "d" / "f0") as file, contextlib.ExitStack() as stack:
        stack.callback(subprocess.run, ["umount", below], check=True)
        directory = os.open(mnt / "d", os.O_PATH)
        stack.callback(os.close, directory)
        before_all = os.stat(mnt / "d")
        other = sides.mount("alone", which=1)
        os.unlink(other / "d" / "f1")
        os.rename(other / "d" / "f2", other / "d" / "f3")
        (other / "d" / "none1").write_text("new")
        os.chmod(other / "d" / "f0", 0o600)
        os.chmod(other / "d", 0o700)
        os.utime(other / "d", ns=(before_all.st_atime_ns, before_all.st_mtime_ns))
        changed = time.monotonic()
        wanted = [look(other / name.relative_to(mnt)) for name in names]

        def same():
            modes = os.fstat(file.fileno()).st_mode, os.fstat(directory).st_mode
            listed = sorted(os.listdir(mnt / "d"))
            return (
                [look(name) for name in names] == wanted
                and modes == (0o100600, 0o40700)
                and listed == sorted(os.listdir(other / "d"))
            )

        wait_until(same, 1.5 + time.monotonic() - changed, "the same names on both mounts")
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == str(mnt / "d" / "f0")
        assert os.path.ismount(below)


def read_until_leased(port, names):
    """Look at the names until the kernel needs no request for that."""

    def is_cached():
        before = requests(port)
        assert all(map(look, names))
        return requests(port) == before

    wait_until(is_cached, 60, "a lease")


@pytest.mark.full
@LONG_VALIDITY
def test_a_new_writer_beside_an_idle_reader_keeps_its_cached_names_when_it_renames(sides):
    port = free_ports(1)
    first = sides.mount("renamed")
    sides.mount("renamed", "--read-only")
    for n in range(100):
        (first / f"f{n}").touch()
    sides.umount("renamed")
    options = f"--metrics={port}", "--transport=kernel", "--no-survive"  # for long validity
    # The leader refuses the write lease while it or the reader is new. A mount that was refused
    # keeps a read lease until it writes, so only another mount can try again.
    for _ in range(3):
        mnt = sides.mount("renamed", *options)
        names = [mnt / f"f{n}" for n in range(100)]
        lookups, may_time_out = [], time.monotonic() + LEASE_SECONDS / 2
        read_until_leased(port, names)
        if "dfs_mount_delegated 1.0" in page(port):
            break
        sides.umount("renamed", *options)
    else:
        pytest.fail("reading earned no mount the write lease")

    def renames_use_cached_names():
        """Names time out with the lease that covered their lookup, so a pause spoils a round."""
        assert all(map(look, names))
        before = requests(port)
        names[:] = [name.rename(name.with_suffix(f".{len(lookups)}")) for name in names]
        lookups.append(requests(port)["lookup"] - before["lookup"])
        cached = lookups[-1] < 120  # The kernel always looks up the new name.
        assert cached or time.monotonic() > may_time_out, lookups
        return cached

    wait_until(renames_use_cached_names, 60, lambda: f"the rounds needed {lookups} lookups")
    sides.umount("renamed", *options)
    sides.umount("renamed", "--read-only")


def test_a_nested_mount_survives_the_loss_of_the_session(mount):
    """All of the kernel's cache must then be revalidated, although most of it is still correct."""
    m = mount()
    below = m.path / "below"
    below.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "below", below], check=True)
    try:
        m.other("fence")
        time.sleep(0.5)
        assert os.path.ismount(below)
        (below / "file").write_text("still there")
    finally:
        subprocess.run(["umount", below], check=False)
