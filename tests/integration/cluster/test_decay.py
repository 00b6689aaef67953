"""Reverted disks, damaged index files, and garbage collection beside files that stay open."""

import json
import mmap
import os
import random
import shutil
import signal
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.integration.cluster.corruption import flip_a_byte
from tests.support.clusters.localcluster import LocalCluster, free_ports, mount_process
from tests.support.plugins.needs import program_path
from tests.support.waiting import GC_TIMEOUT, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

SIZE = 300_000  # bytes; a file of this size has a chunk of its own
INLINE = 3000  # bytes; a file of this size is stored in the metadata tree


def read_tree(root):
    return {str(p.relative_to(root)): p.read_bytes() for p in root.rglob("*") if p.is_file()}


def differences(found, expected):
    """The names that are missing, unexpected or have other contents."""
    return sorted(name for name in {*found, *expected} if found.get(name) != expected.get(name))


class WrittenVolume:
    """The volume `v`, and what a user has synced to it. It has no history to retain garbage."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.directory = directory
        self.files = {}  # name -> contents
        self.snapshots = {}  # name -> files
        self.random = random.Random(60)
        cluster.dfs("volume", "create", "v", "--history", "none")

    def change(self, write=(), delete=(), size=SIZE):
        """Write and delete files through a mount. Unmounting syncs them."""
        mount = self.cluster.mount("v", self.directory / "writer")
        for name in write:
            self.files[name] = self.random.randbytes(size)
            (mount / name).write_bytes(self.files[name])
        for name in delete:
            del self.files[name]
            (mount / name).unlink()
        self.cluster.umount(mount)

    def snapshot(self, name):
        self.cluster.dfs("snapshot", "create", "v", name)
        self.snapshots[name] = dict(self.files)

    def delete_snapshot(self, name):
        self.cluster.dfs("snapshot", "delete", "v", name)
        del self.snapshots[name]

    def download(self):
        """The files as `dfs get` returns them, or None if the command fails."""
        with tempfile.TemporaryDirectory(dir=self.directory) as scratch:
            target = Path(scratch) / "v"
            done = self.cluster.dfs(
                "get", "-r", "v:/", target, check=False, variables={"DFS_TIMEOUT": "8"}
            )
            assert done.returncode in (0, 1), done.stderr
            return None if done.returncode else read_tree(target)

    def assert_contents(self):
        """A new mount shows exactly the synced files and the snapshots."""
        mount = self.cluster.mount("v", self.directory / "reader", "--snapshots")
        assert differences(read_tree(mount), self.files) == []
        assert sorted(os.listdir(mount / ".snapshots")) == sorted(self.snapshots)
        for name, files in self.snapshots.items():
            assert differences(read_tree(mount / ".snapshots" / name), files) == []
        self.cluster.umount(mount)

    def assert_recovers(self):
        """The contents are right, all replicas return, and the cluster becomes healthy."""
        self.assert_contents()
        for command in (["fsck", "v", "--all-copies"], ["health"]):
            wait_for_success(self.cluster, *command)


@pytest.fixture
def volume(cluster, tmp_path):
    return WrittenVolume(cluster, tmp_path)


def wait_for_success(cluster, *command):
    wait_until(
        lambda: cluster.dfs(*command, check=False).returncode == 0,
        timeout=90,
        what=lambda: cluster.dfs(*command, check=False).stdout,
    )


def health(cluster):
    return json.loads(cluster.dfs("health", "--json", check=False).stdout)


def gc_status(cluster):
    return json.loads(cluster.dfs("gc", "status", "--json", check=False).stdout or "{}")


def collect(cluster):
    """Run `dfs gc run`, which ignores the grace period, and wait for its four cycles."""
    wait_until(lambda: gc_status(cluster).get("node"), 60, "a node runs the collector")
    first = gc_status(cluster)["round"].get("round", 0)

    def finished():
        status = gc_status(cluster)
        if not status.get("node") or status["state"] == "running":
            return False
        if status["round"].get("round", 0) >= first + 4 and status["round"]["swept"]:
            return True
        cluster.dfs("gc", "run", check=False)
        return False

    wait_until(finished, GC_TIMEOUT, lambda: f"GC cycles: {gc_status(cluster)}", interval=0.5)


def holders(cluster, data):
    """The nodes whose segment files contain a part of this incompressible data."""
    segments = cluster.dir.glob("node*/chunks/segments/*.seg")
    return {path.parents[2].name for path in segments if data[20_000:20_032] in path.read_bytes()}


def collect_until_gone(cluster, data):
    """Collect garbage until no disk has `data`, which shows that the collector really deletes."""
    for _ in range(4):
        collect(cluster)
        if not holders(cluster, data):
            return
    pytest.fail(f"{holders(cluster, data)} keep deleted data: {gc_status(cluster)}")


def try_to_start(cluster, *nodes):
    return cluster.dfs("cluster", "up", "--dir", cluster.dir, "--timeout", 15, *nodes, check=False)


def replace_node1(cluster):
    """Follow the manual's procedure for a metadata directory that cannot be trusted."""
    cluster.down("node1")
    port = free_ports(2)
    addresses = ["--metadata", f"tcp://127.0.0.1:{port}", "--chunk", f"tcp://127.0.0.1:{port + 1}"]
    cluster.apply("replace", "node1", "node4", *addresses, wait=100)


# ------------------------------------------------------------------------------- reverted disks


class DiskImage:
    """A copy of the data directories of node1, taken while it is stopped."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._node = cluster.dir / "node1"
        self._copy = cluster.dir.parent / "image"
        cluster.down("node1")
        shutil.copytree(self._node, self._copy)
        cluster.up("node1")

    def restore(self, *directories, in_place=True):
        """Stop node1 and revert it. In place, files keep their inodes, as with a VM snapshot."""
        self._cluster.down("node1")
        for name in directories:
            live, old = self._node / name, self._copy / name
            if in_place:
                for path in list(live.rglob("*")):
                    if path.is_file() and not (old / path.relative_to(live)).exists():
                        path.unlink()
                shutil.copytree(old, live, dirs_exist_ok=True)
            else:
                shutil.rmtree(live)
                old.rename(live)


def write_old_state(volume):
    volume.change(write=["kept", "overwritten", "deleted", "only-in-snapshot"])
    volume.snapshot("dropped")


def write_new_state(volume):
    """Change everything that `write_old_state` has made, and return the deleted file's data."""
    garbage = volume.files["deleted"]
    volume.delete_snapshot("dropped")
    volume.change(write=["overwritten", "new"], delete=["deleted"])
    volume.snapshot("later")
    volume.change(write=["newest"], delete=["only-in-snapshot"])
    return garbage


def test_a_reverted_chunkserver_catches_up_and_its_deleted_chunks_go_again(cluster, volume):
    write_old_state(volume)
    image = DiskImage(cluster)
    garbage = write_new_state(volume)
    collect_until_gone(cluster, garbage)
    image.restore("chunks")
    assert holders(cluster, garbage) == {"node1"}
    cluster.down("node2")
    cluster.up("node1")
    volume.assert_contents()
    volume.change(write=["needs-node1"])
    cluster.up("node2")
    collect_until_gone(cluster, garbage)
    volume.assert_recovers()
    for node in ("node2", "node3"):
        cluster.kill(node, ["chunkserver"])
    volume.assert_contents()


def test_a_reverted_node_is_refused_even_if_the_quorum_needs_it(cluster, volume):
    write_old_state(volume)
    image = DiskImage(cluster)
    collect_until_gone(cluster, write_new_state(volume))
    image.restore("metadata", "chunks")
    try_to_start(cluster, "node1")
    wait_until(lambda: "must not run on" in cluster.log("node1"), what="node1 is refused")
    volume.assert_contents()
    assert health(cluster)["verdict"] != "OK"

    cluster.down("node2")
    try_to_start(cluster, "node1")
    assert volume.download() is None

    cluster.up("node2")
    replace_node1(cluster)
    collect(cluster)
    volume.assert_recovers()


def revert_behind_the_only_witness(cluster, volume, *, in_place):
    """Start the reverted node1 and the equally outdated node3. Only node2 has the new state."""
    write_old_state(volume)
    cluster.down("node3")
    image = DiskImage(cluster)
    write_new_state(volume)
    collect(cluster)
    cluster.down("node2")
    image.restore("metadata", "chunks", in_place=in_place)
    try_to_start(cluster, "node1", "node3")


def test_a_node_restored_from_a_copy_forms_no_quorum_with_an_outdated_peer(cluster, volume):
    revert_behind_the_only_witness(cluster, volume, in_place=False)
    assert volume.download() is None
    cluster.up("node2")
    wait_until(lambda: "must not run on" in cluster.log("node1"), what="node1 is refused")
    volume.assert_contents()
    replace_node1(cluster)
    volume.assert_recovers()


def test_an_undetectable_revert_is_reported_and_the_witness_keeps_the_synced_data(cluster, volume):
    """The two outdated nodes serve the old state: see "Limits of detection" in metadata/maps."""
    revert_behind_the_only_witness(cluster, volume, in_place=True)
    wait_for_success(cluster, "put", "--force", __file__, "v:/after-the-revert")
    try_to_start(cluster, "node2")
    wait_until(
        lambda: "FORKED" in cluster.dfs("cluster", "status", check=False).stdout,
        what=lambda: cluster.dfs("cluster", "status", check=False).stdout + cluster.logs(),
    )
    assert health(cluster)["verdict"] != "OK"
    cluster.down()
    cluster.dfs("cluster", "recover", "--data", cluster.dir / "node2/metadata", "--yes", "node2")
    cluster.up("node2")
    volume.assert_contents()
    cluster.dfs("fsck", "v")


# -------------------------------------------------------------------------- damaged index files


def flipped(path, _earlier):
    flip_a_byte(path, path.stat().st_size - 10)


def truncated(path, _earlier):
    os.truncate(path, path.stat().st_size // 2)


def deleted(path, _earlier):
    path.unlink()


def stale(path, earlier):
    assert path.read_bytes() != earlier[path]
    path.write_bytes(earlier[path])


def contents_of(cluster, pattern):
    found = {path: path.read_bytes() for path in cluster.dir.glob(pattern)}
    assert found, f"no file matches {pattern}"
    return found


@pytest.mark.parametrize("damage", [flipped, truncated, deleted, stale])
def test_damaged_hints_on_all_chunkservers_lose_nothing(cluster, volume, damage):
    hints = "node*/chunks/segments/*.hint"
    write_old_state(volume)
    cluster.down()
    earlier = contents_of(cluster, hints)
    cluster.up()
    garbage = write_new_state(volume)
    collect_until_gone(cluster, garbage)
    cluster.down()
    for path in earlier:
        damage(path, earlier)
    cluster.up()
    volume.change(write=["after-the-damage"])
    volume.assert_recovers()


def fill_a_table(cluster, volume):
    """Write enough metadata that node1 moves it from its log to a table."""
    for part in "ab":
        volume.change(write=[f"{part}{i}" for i in range(1600)], size=INLINE)
        volume.snapshot(part)
    volume.change(write=["last"], delete=["a0"])
    volume.snapshot("c")
    cluster.flushed("node1")


@pytest.mark.parametrize("damage", [flipped, truncated, deleted, stale])
def test_a_node_with_a_damaged_manifest_does_not_start(cluster, volume, damage):
    earlier = contents_of(cluster, "node1/metadata/lsm/MANIFEST")
    fill_a_table(cluster, volume)
    cluster.down("node1")
    (manifest,) = earlier
    damage(manifest, earlier)
    started = try_to_start(cluster, "node1")
    assert started.returncode == 1
    assert str(manifest.parent) in started.stderr
    assert list(manifest.parent.glob("*.sst")), "the start has removed the tables"
    assert health(cluster)["verdict"] != "OK"
    replace_node1(cluster)
    volume.assert_recovers()


@pytest.mark.parametrize("damage", [flipped, truncated, deleted])
def test_a_table_without_its_index_is_reported_and_loses_nothing(cluster, volume, damage):
    fill_a_table(cluster, volume)
    cluster.down("node1", "node2")
    for table in contents_of(cluster, "node1/metadata/lsm/*.sst"):
        damage(table, None)  # The index and the footer are at the end.
    cluster.up("node1")
    volume.assert_contents()
    cluster.up("node2")
    wait_until(
        lambda: {check["code"] for check in health(cluster)["checks"]} == {"REPLICA_CORRUPT"},
        what=lambda: f"only the damage is reported: {health(cluster)}",
    )
    wait_for_success(cluster, "fsck", "v", "--all-copies")


def test_a_flipped_bit_in_the_reference_counts_deletes_no_live_chunk(cluster, volume):
    volume.change(write=["live", "garbage"])
    collect(cluster)
    (row,) = json.loads(cluster.dfs("gc", "why", "v:/live", "--json").stdout)
    chunk = bytes.fromhex(row["id"])
    database = cluster.dir / gc_status(cluster)["node"] / "metadata" / "collect.sqlite"
    flip_a_byte(database, database.read_bytes().index(chunk) + len(chunk) - 1)
    # After a restart, the collector looks up every chunk of a server.
    for node in cluster.nodes:
        cluster.kill(node, ["chunkserver"])
        cluster.up(node)
    garbage = volume.files["garbage"]
    volume.change(delete=["garbage"])
    collect_until_gone(cluster, garbage)
    collect(cluster)
    assert holders(cluster, volume.files["live"]) == set(cluster.nodes)
    volume.assert_recovers()


@pytest.mark.parametrize("damage", [truncated, deleted, stale])
def test_damaged_reference_counts_are_rebuilt(cluster, volume, damage):
    write_old_state(volume)
    collect(cluster)
    earlier = contents_of(cluster, "node*/metadata/collect.sqlite")
    collect_until_gone(cluster, write_new_state(volume))
    for path in earlier:
        damage(path, earlier)
    volume.change(write=["garbage"])
    garbage = volume.files["garbage"]
    volume.change(delete=["garbage"])
    collect_until_gone(cluster, garbage)
    volume.assert_recovers()


# ------------------------------------------------------------------------ files that stay open


class Calendar:
    """Shifts the wall clock of a cluster's daemons, mounts and commands while they run."""

    def __init__(self, path):
        library = program_path("libfaketimeMT.so.1")
        self._path = path
        self._days = 0
        path.write_text("+0d\n")
        self.variables = {
            "LD_PRELOAD": library,
            "FAKETIME_TIMESTAMP_FILE": str(path),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "FAKETIME_DISABLE_SHM": "1",
            "NO_FAKE_STAT": "1",
        }

    def advance(self, days):
        self._days += days
        draft = self._path.with_suffix(".new")
        draft.write_text(f"+{self._days}d\n")
        draft.rename(self._path)


@pytest.fixture
def calendar(tmp_path):
    return Calendar(tmp_path / "faketime")


@pytest.fixture
def aging_volume(tmp_path, calendar):
    """A volume in a cluster whose clocks follow `calendar`."""
    cluster = LocalCluster(tmp_path)
    cluster.env |= calendar.variables
    try:
        yield WrittenVolume(cluster.init().up(), tmp_path)
    finally:
        cluster.destroy()


def read_uncached(file):
    """Read a whole open file, without the kernel's cached pages."""
    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return os.pread(file.fileno(), 100 * SIZE, 0)


def test_open_files_survive_days_of_garbage_collection(aging_volume, calendar, tmp_path):
    volume, cluster = aging_volume, aging_volume.cluster
    nameless = ["unlinked-here", "unlinked-there", "replaced"]
    volume.change(write=[*nameless, "overwritten", "mapped"])
    here = cluster.mount("v", tmp_path / "here")
    there = cluster.mount("v", tmp_path / "there")
    with ExitStack() as stack:
        # Nothing is read before the last day, so no cache can hide a deleted chunk.
        files = {name: stack.enter_context((here / name).open("r+b", 0)) for name in volume.files}
        orphans = {name: volume.files.pop(name) for name in nameless}
        (here / "unlinked-here").unlink()
        (there / "unlinked-there").unlink()
        volume.files["replaced"] = volume.random.randbytes(SIZE)
        (there / "draft").write_bytes(volume.files["replaced"])
        (there / "draft").rename(there / "replaced")
        mapping = stack.enter_context(mmap.mmap(files["mapped"].fileno(), SIZE))
        mapping[:] = volume.files["mapped"] = volume.random.randbytes(SIZE)
        unsynced = stack.enter_context((here / "unsynced").open("wb", 0))
        volume.files["unsynced"] = b""

        for day in range(3):
            calendar.advance(days=2)
            more = volume.random.randbytes(SIZE)
            unsynced.write(more)
            volume.files["unsynced"] += more
            more = volume.random.randbytes(SIZE)
            os.pwrite(files["unlinked-here"].fileno(), more, len(orphans["unlinked-here"]))
            orphans["unlinked-here"] += more
            garbage = volume.files["overwritten"]
            volume.files["overwritten"] = volume.random.randbytes(SIZE)
            (there / "overwritten").write_bytes(volume.files["overwritten"])
            # A new leader has to learn again which files are open.
            cluster.kill(cluster.nodes[day])
            cluster.up()
            collect_until_gone(cluster, garbage)

        age = gc_status(cluster)["round"]["began"] / 1e9 - tmp_path.stat().st_mtime
        assert age > 5 * 86400, "the clock of the collector was not shifted"
        found = {name: read_uncached(file) for name, file in files.items()}
        current = {name: volume.files[name] for name in ("overwritten", "mapped")}
        assert differences(found, orphans | current) == []
        mapping.flush()
        os.fsync(unsynced.fileno())
        cluster.dfs("fsck", "v")

    for data in orphans.values():
        collect_until_gone(cluster, data)
    volume.assert_recovers()


def test_unsynced_writes_survive_garbage_collection_while_their_mount_is_suspended(
    aging_volume, calendar, tmp_path
):
    volume, cluster = aging_volume, aging_volume.cluster
    volume.change(write=["unlinked"])
    orphan = volume.files.pop("unlinked")
    mount = cluster.mount("v", tmp_path / "laptop")
    (pid_file,) = cluster.dir.glob("run/mount*.pid")
    pid = mount_process(int(pid_file.read_text()))
    # The mount uploads full chunks at once, but commits them about a second later. If it is
    # suspended in between, `dfs gc run` deletes them, and the mount has to upload them again.
    data = volume.files["unsynced"] = volume.random.randbytes(9 << 20)
    with (mount / "unlinked").open("rb", 0) as unlinked, (mount / "unsynced").open("wb", 0) as file:
        (mount / "unlinked").unlink()
        file.write(data)
        wait_until(lambda: holders(cluster, data), what="an upload", interval=0.01)
        os.kill(pid, signal.SIGSTOP)
        try:
            for _ in range(2):
                calendar.advance(days=2)
                collect(cluster)
        finally:
            os.kill(pid, signal.SIGCONT)
        os.fsync(file.fileno())
        assert read_uncached(unlinked) == orphan
    cluster.umount(mount)
    volume.assert_recovers()
