"""What releases 0.3 to 0.7 stored with their features is usable after a rolling upgrade."""

import contextlib
import errno
import os
import subprocess
from pathlib import Path
from random import Random
from unittest import mock

import pytest

import dfs.blocking
from dfs.client.posix.acl import USER
from dfs.metadata.patches import format as patch_format
from dfs.mounts.serving import servers_of
from dfs.version import VERSION
from tests.integration.releases.sample_tree import fill, look
from tests.integration.releases.upgraded_site import (
    WAIT,
    UpgradedSite,
    allows_format_6,
    paged_chunks,
    write_as_database,
)
from tests.mount.acls import listed
from tests.support.clusters.block_volumes import BlockVolumes, supervisor_of
from tests.support.clusters.geoclusters import running
from tests.support.clusters.meteredmount import MeteredMount, acquire_write_leases, write_synced
from tests.support.clusters.mixedversions import ROOT
from tests.support.clusters.redundancy import stored_as
from tests.support.services.s3gateway import GatewayProcess, add_user
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]
NEEDS_BLOCK_VOLUMES = pytest.mark.needs("loop", "separate memory", "mkfs.ext4")
LARGE = Random(1).randbytes(1 << 20)
PAGE = 8 << 10
OBJECT = {"Bucket": "objects", "Key": "object"}
UPLOAD = {"Bucket": "objects", "Key": "upload"}
ACCESS_ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"
ACL = listed(6, 4, 0, (USER, 6, 1234), mask=6)
# No command fences a machine, so this program does what the failover controller does.
FENCE = """
import pathlib, sys, trio
from dfs.client.check.clients import fence_host
from dfs.client.diagnosis import reached
from dfs.client.opening import find_volume

async def main():
    async with reached(pathlib.Path(sys.argv[1]), name="failover") as cluster:
        info, _ = await find_volume(cluster, "fenced", timeout=60)
        await fence_host(cluster, info.volume_id, "lost", timeout=60)

trio.run(main)
"""
WATCH = """
import contextlib, sys, dfs.blocking

with dfs.blocking.open_volume(sys.argv[1], "watched", timeout=60) as volume:
    with contextlib.closing(volume.watch()) as events:
        print(next(events).cursor)
"""


# Each feature is a context manager that stores data with the old release on entry, and checks it
# with the current one on exit. They share a cluster, because starting one takes most of the time.


@contextlib.contextmanager
def erasure_coding_and_backups(cluster, place):
    (place / "large").write_bytes(LARGE)
    (place / "backups").mkdir()
    cluster.dfs("volume", "create", "--erasure", "2+1", "coded")
    cluster.dfs("put", place / "large", "coded:/")
    cluster.dfs("backup", "add", "coded", "--to", place / "backups")
    cluster.dfs("backup", "run")
    yield
    assert stored_as(cluster.dir / "cluster.json", "coded", "large") == {"2+1"}
    cluster.write("coded", {"later": b"new"})
    assert "incremental" in cluster.dfs("backup", "run", "--now", "coded").stdout
    cluster.dfs("backup", "restore", "coded", "restored")
    assert cluster.read("coded") == cluster.read("restored") == {"large": LARGE, "later": b"new"}


@contextlib.contextmanager
def s3_records(cluster):
    def head(s3):
        found = s3.head_object(**OBJECT, ChecksumMode="ENABLED")
        return found["ETag"], found["ChecksumCRC32"], found["Metadata"]

    key = add_user(cluster, "alice", "--admin")
    with GatewayProcess(cluster, env={"PYTHONSAFEPATH": "1"}) as gateway:
        s3 = gateway.client(key)
        s3.create_bucket(Bucket="objects")
        s3.put_object(**OBJECT, Body=b"hello", ChecksumAlgorithm="CRC32", Metadata={"a": "b"})
        upload = UPLOAD | {"UploadId": s3.create_multipart_upload(**UPLOAD)["UploadId"]}
        etag, before = s3.upload_part(**upload, PartNumber=1, Body=LARGE)["ETag"], head(s3)
    yield
    with GatewayProcess(cluster) as gateway:
        s3 = gateway.client(key)
        assert head(s3) == before
        parts = [{"PartNumber": 1, "ETag": etag}]
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
        assert s3.get_object(**UPLOAD)["Body"].read() == LARGE


@pytest.fixture(scope="module")
def peer(tmp_path_factory, released_with_fences):
    """A cluster of this release before its switch, which the commands of any release can link."""
    site = UpgradedSite(tmp_path_factory.mktemp("peer"), "peer", nodes=1)
    try:
        yield site.upgraded_from(released_with_fences)
    finally:
        site.destroy()


@contextlib.contextmanager
def sites(cluster, peer):
    """The peer runs the current release throughout."""
    shared = f"shared-{cluster.name}"
    cluster.dfs("volume", "create", shared)
    cluster.add("site", shared, peer)
    cluster.write(shared, {"kept": LARGE, "changed": b"old"})
    peer.write(shared, {"remote": b"old"})
    peer.sync(shared)
    yield
    cluster.write(shared, {"remote": b"new"})
    peer.write(shared, {"changed": b"new"})
    peer.sync(shared)
    for site in (cluster, peer):
        assert site.read(shared) == {"kept": LARGE, "changed": b"new", "remote": b"new"}
        site.assert_sound(shared)


@contextlib.contextmanager
def subtree_leases(cluster, place):
    """The old mounts hold leases when the upgrade begins, and stay mounted."""
    cluster.dfs("volume", "create", "leased")
    places = [(MeteredMount(cluster, "leased", place / name), name) for name in "ab"]
    for mount, name in places:
        (mount / name).mkdir()
    acquire_write_leases(*places)
    for mount, name in places:
        write_synced(mount / name / "before", b"1")
    yield
    for mount, name in places:
        write_synced(mount / name / "after", b"2")
        mount.umount()
    with cluster.open("leased", mode="ro") as volume:
        found = [volume.read_bytes(f"/{n}/{file}") for n in "ab" for file in ("before", "after")]
    assert found == [b"1", b"2"] * 2
    cluster.assert_sound("leased")


@contextlib.contextmanager
def keyspaces(cluster):
    """The old commands keep using a keyspace of each type beside the current library."""
    old = cluster.tree
    for kind in ("siblings", "lww", "counter", "set", "strict"):
        cluster.dfs("kv", "create", f"{kind}/", "--type", kind, "--ttl", "30d", "--quota", "1M")
    for kind in ("siblings", "lww", "strict"):
        cluster.dfs("kv", "put", f"{kind}/key", "old")
    cluster.dfs("kv", "increment", "counter/key", "--by", "5")
    cluster.dfs("kv", "add", "set/key", "old")
    definitions, entries = definitions_of_keyspaces(cluster), cluster.json("kv", "scan")
    assert (len(definitions), len(entries)) == (5, 5)
    yield
    assert definitions_of_keyspaces(cluster) == definitions
    assert cluster.json("kv", "scan") == entries
    with dfs.blocking.connect(cluster.dir / "cluster.json", timeout=60) as keys:
        assert keys.increment(b"counter/key", 2) == 7
        keys.add(b"set/key", b"new")
        keys.put(b"strict/key", b"new", if_version=keys.get(b"strict/key").version)
    with cluster.using(old):
        assert cluster.json("kv", "increment", "counter/key")["value"] == 8
        assert cluster.dfs("kv", "get", "set/key").stdout.split() == ["new", "old"]
        assert cluster.dfs("kv", "get", "strict/key").stdout == "new"


def definitions_of_keyspaces(cluster):
    fields = ("prefix", "type", "state", "ttl", "quota")
    return [[keyspace[field] for field in fields] for keyspace in cluster.json("kv", "list")]


@contextlib.contextmanager
def files_with_acls_and_quotas(cluster, place):
    """The old mount stays, and shares the volume with a current one after the upgrade."""
    (place / "original").write_bytes(LARGE)
    cluster.dfs("volume", "create", "files")
    old = cluster.mount("files", place / "old-mount")
    fill(old / "made", place / "original")
    os.setxattr(old / "made/large", ACCESS_ACL, ACL)
    (old / "limited").mkdir()
    os.setxattr(old / "limited", DEFAULT_ACL, ACL)
    write_synced(old / "limited/before", b"old")
    cluster.dfs("quota", "set", "files:/limited", "--bytes", "512KiB", "--files", "10")
    cluster.dfs("snapshot", "create", "--sync", "files", "before")
    made = look(old / "made")
    yield
    new = cluster.mount("files", place / "new-mount", "--snapshots")
    assert look(new / "made") == made
    assert os.getxattr(new / "made/large", ACCESS_ACL) == ACL
    assert (new / ".snapshots/before/made/large").read_bytes() == LARGE
    (quota,) = cluster.json("quota", "list", "files")
    assert (quota["bytes"], quota["quota_bytes"], quota["quota_files"]) == (3, 512 << 10, 10)
    for writer, reader in ((old, new), (new, old)):
        file = f"limited/{writer.name}"
        write_synced(writer / file, b"after")
        wait_until((reader / file).exists, what=f"{reader.name} sees {file}")
        assert (reader / file).read_bytes() == b"after"
        assert os.getxattr(reader / file, ACCESS_ACL) == ACL
        with pytest.raises(OSError, match=os.strerror(errno.EDQUOT)):
            write_synced(writer / f"{file}-large", LARGE)
    for mount in (old, new):
        cluster.umount(mount)
    cluster.assert_sound("files")


@contextlib.contextmanager
def cluster_backup(cluster, place):
    """A new cluster restores what `keyspaces` and `files_with_acls_and_quotas` have stored."""
    (target := place / "cluster-backups").mkdir()
    cluster.dfs("user", "add", "bob", "--read-keys", "set/", "--output", place / "bob.dfs")
    cluster.dfs("backup", "add", "--all", "--to", target)
    cluster.dfs("backup", "run", "cluster")
    definitions = definitions_of_keyspaces(cluster)
    yield
    with running(place, "restored") as new:
        new.dfs("backup", "restore", "cluster", "--all", "--from", target)
        assert definitions_of_keyspaces(new) == definitions
        for kind in ("siblings", "lww", "set", "strict"):
            assert new.dfs("kv", "get", f"{kind}/key").stdout.strip() == "old"
        assert new.json("kv", "increment", "counter/key")["value"] == 6
        assert [user["read_keys"] for user in new.json("user", "list")] == [["set/"]]
        assert [quota["quota_files"] for quota in new.json("quota", "list", "files")] == [10]
        with new.mounted("files") as restored:
            assert look(restored / "made") == look(place / "old-mount/made")
            assert os.getxattr(restored / "made/large", ACCESS_ACL) == ACL
    cluster.dfs("backup", "run", "--now", "cluster")
    cluster.dfs("backup", "check", "cluster")


@contextlib.contextmanager
def ordered_keyspaces(cluster, place):
    """The order and a counter's request IDs survive in the store, and the order in a backup."""

    def newest_before_3(prefix):
        bounds = (f"{prefix}a/", "--end", f"{prefix}a/3")
        return cluster.dfs("kv", "scan", *bounds, "--reverse", "--keys").stdout.split()

    def increment(key):
        return cluster.json("kv", "increment", key, "--by", "5", "--request-id", "once")["value"]

    cluster.dfs("kv", "create", "queue/", "--type", "counter", "--separator", "/")
    for key in ("queue/a/2", "queue/a/3", "queue/a/1", "queue/b/1"):
        increment(key)
    entries = cluster.json("kv", "scan", "queue/")
    (target := place / "ordered-backups").mkdir()
    cluster.dfs("backup", "add", "--all", "--name", "ordered", "--to", target)
    cluster.dfs("backup", "run", "ordered")
    yield
    assert cluster.json("kv", "scan", "queue/") == entries
    assert increment("queue/a/1") == 5
    cluster.dfs("backup", "restore", "ordered", "--keyspace", "queue/", "copy/")
    for prefix in ("queue/", "copy/"):
        assert newest_before_3(prefix) == [f"{prefix}a/2", f"{prefix}a/1"]
        assert cluster.dfs("kv", "get", f"{prefix}b/1").stdout.strip() == "5"
        cluster.dfs("kv", "drop", "--yes", prefix)  # `keyspaces` compares the whole store.


@contextlib.contextmanager
def fences(cluster):
    on_lost = {"NODE_NAME": "lost"}
    cluster.dfs("volume", "create", "fenced")
    cluster.python(FENCE)
    yield
    assert "is fenced off" in cluster.refused("mkdir", "fenced:/late", variables=on_lost)
    assert cluster.json("client", "unfence", "lost")["lifted"] == 1
    cluster.dfs("mkdir", "fenced:/late", variables=on_lost)
    cluster.assert_sound("fenced")


@contextlib.contextmanager
def backup_spares(cluster, place):
    """After the damage, only the old release's spare has the name and the layout of the file."""
    (place / "precious").write_bytes(LARGE)
    (target := place / "spared-backups").mkdir()
    cluster.dfs("volume", "create", "spared")
    cluster.dfs("put", place / "precious", "spared:/")
    cluster.dfs("backup", "add", "spared", "--to", target)
    cluster.dfs("backup", "run", "spared")
    yield
    cluster.dfs("backup", "check", "spared")
    (part,) = target.rglob("*.dfs")
    assert b"precious" in part.read_bytes()
    part.write_bytes(part.read_bytes().replace(b"precious", b"decayed!"))
    restore = cluster.dfs("backup", "restore", "spared", "salvaged", check=False)
    assert cluster.read("salvaged") == {"precious": LARGE}, restore.stderr


@contextlib.contextmanager
def reservations_and_watches(cluster):
    cluster.dfs("volume", "create", "watched", "--history-minimum", "2d")
    with cluster.mounted("watched") as mount:
        (mount / "log").touch()
        subprocess.check_call(["fallocate", "--keep-size", "--length", "1MiB", mount / "log"])
    cursor = cluster.python(WATCH)
    cluster.dfs("mkdir", "watched:/missed")
    yield
    info = cluster.json("volume", "info", "watched")
    assert (info["params"]["history_minimum"], info["held_bytes"]) == ("2d", 1 << 20)
    with (
        cluster.open("watched") as volume,
        contextlib.closing(volume.watch(since=cursor)) as events,
    ):
        event = next(event for event in events if event.what != "ready")
    assert (event.what, event.path) == ("created", "/missed")
    cluster.assert_sound("watched")


@contextlib.contextmanager
def paged_files(cluster, place):
    """Paged chunks are readable in each of their forms, and in a stream and a backup."""
    content = LARGE + b"compressible" * 100_000
    (key := place / "paged.key").write_text("secret")
    (target := place / "paged-backups").mkdir()
    cluster.env["DFS_KEY_FILE"] = str(key)
    forms = {"paged": (), "paged-coded": ("--erasure", "2+1"), "paged-secret": ("--encrypt",)}
    for volume, options in forms.items():
        before = {chunk_id for _, chunk_id in paged_chunks(cluster)}
        cluster.dfs("volume", "create", volume, *options)
        wait_until(lambda v=volume: allows_format_6(cluster, v), WAIT, cluster.logs)
        write_as_database(cluster, volume, "table", content)
        assert {chunk_id for _, chunk_id in paged_chunks(cluster)} - before, volume
    del cluster.env["DFS_KEY_FILE"]
    cluster.dfs("send", "paged", "-o", place / "paged.stream")
    cluster.dfs("backup", "add", "paged", "--to", target)
    cluster.dfs("backup", "run", "paged")
    yield
    cluster.dfs("receive", "paged-received", "-i", place / "paged.stream")
    cluster.dfs("backup", "restore", "paged", "paged-restored")
    for volume in (*forms, "paged-received", "paged-restored"):
        with (
            mock.patch.dict(os.environ, DFS_KEY_FILE=str(key)),
            cluster.open(volume, mode="ro") as opened,
        ):
            with opened.open("/table", "rb") as table:
                table.seek(9 * PAGE)
                assert table.read(PAGE) == content[9 * PAGE : 10 * PAGE]
            assert opened.read_bytes("/table") == content
        cluster.assert_sound(volume)


@contextlib.contextmanager
def tree_patches(cluster):
    """Each state of a file with many extents is readable, and this release adds another one."""
    content = bytearray(200 * PAGE)
    states = {}

    def overwrite(snapshot, pages):
        random = Random(snapshot)
        with (
            cluster.mounted("patched", "--exclusive") as mount,
            open(mount / "table", "r+b" if states else "wb", buffering=0) as table,
        ):
            for page in pages:
                data = random.randbytes(PAGE)
                content[page * PAGE : (page + 1) * PAGE] = data
                os.pwrite(table.fileno(), data, page * PAGE)
        cluster.dfs("snapshot", "create", "patched", snapshot)
        states[snapshot] = bytes(content)

    def has_patches():
        for file in filter(Path.is_file, cluster.dir.glob("node1/metadata/**/*")):
            with contextlib.suppress(FileNotFoundError):  # The store replaces its files.
                if patch_format.MAGIC in file.read_bytes():
                    return True
        return False

    cluster.dfs("volume", "create", "patched")
    overwrite("first", range(1, 200, 2))
    overwrite("second", range(1, 200, 40))
    wait_until(has_patches, what="the old release stores a patch")
    yield
    overwrite("third", range(3, 200, 40))
    for snapshot, state in states.items():
        assert cluster.read("patched", at=snapshot) == {"table": state}
    cluster.assert_sound("patched")


@contextlib.contextmanager
def block_volumes(cluster, place):
    """The old mount stays through the upgrade of the nodes, and is then upgraded itself."""
    cluster.dfs("volume", "create", "--block", "64M", "disk")
    installed = place / "installed"
    installed.symlink_to(cluster.tree)
    with contextlib.closing(BlockVolumes(cluster, place)) as blocks:
        with cluster.using(installed):
            target = blocks.mount("disk")
        with open(target / "log", "wb", buffering=0) as log:
            log.write(LARGE)
            cluster.dfs("snapshot", "create", "disk", "before")
            yield
            log.write(b"old mount")
            os.fsync(log)
            old = servers_of(supervisor_of(target))
            installed.unlink()
            installed.symlink_to(ROOT)
            cluster.dfs("mount", "--upgrade", "disk", target)
            assert servers_of(supervisor_of(target)) not in ([], old)
            log.write(b", new mount")
        cluster.umount(target)
        assert (blocks.mount("disk") / "log").read_bytes() == LARGE + b"old mount, new mount"
        assert (blocks.mount("disk", "--at", "before") / "log").read_bytes() == LARGE
    cluster.assert_sound("disk")


@contextlib.contextmanager
def budgets_and_rotations(cluster, place):
    """This release finishes the rotation of a user's credential that the old one has begun."""
    old, new = place / "carol-old.dfs", place / "carol-new.dfs"
    cluster.dfs("volume", "create", "budgeted", "--history-budget", "1GiB")
    cluster.dfs("user", "add", "carol", "--grant", "budgeted:rw", "--output", old)
    cluster.dfs("user", "rotate", "carol", "--keep-old", "--output", new)
    yield
    assert cluster.json("volume", "info", "budgeted")["params"]["history_budget"] == 1 << 30
    for credential in (old, new):
        cluster.dfs("ls", "--cluster", credential, "budgeted:/")
    cluster.dfs("user", "finish", "carol")
    cluster.dfs("ls", "--cluster", new, "budgeted:/")
    wait_until(
        lambda: cluster.dfs("ls", "--cluster", old, "budgeted:/", check=False).returncode,
        what="the old credential is refused",
    )


@contextlib.contextmanager
def paused_collector(cluster):
    cluster.dfs("gc", "pause")
    yield
    assert "paused" in cluster.dfs("gc", "status").stdout
    cluster.dfs("gc", "resume")


@pytest.mark.parametrize(
    ("release", "programs"),
    [
        ("0.3", "released_with_sites"),
        ("0.4", "released_with_keyspaces"),
        ("0.5", "released_with_fences"),
        pytest.param("0.6", "released_with_block_volumes", marks=NEEDS_BLOCK_VOLUMES),
        pytest.param("0.7", "released_previous", marks=NEEDS_BLOCK_VOLUMES),
    ],
    ids=["0.3", "0.4", "0.5", "0.6", "0.7"],
)
def test_the_data_of_a_release_survives_a_rolling_upgrade(
    release, programs, request, peer, tmp_path
):
    def releases():
        return {n["roles"]["metadata"]["release"] for n in cluster.status()["nodes"]}

    cluster = UpgradedSite(tmp_path, f"old-{release.replace('.', '-')}", nodes=3)
    cluster.tree = request.getfixturevalue(programs)
    features = [
        erasure_coding_and_backups(cluster, tmp_path),
        s3_records(cluster),
        sites(cluster, peer),
        subtree_leases(cluster, tmp_path),
    ]
    if release != "0.3":  # These come first, because one node must be able to restore the backup.
        features[:0] = (
            keyspaces(cluster),
            files_with_acls_and_quotas(cluster, tmp_path),
            cluster_backup(cluster, tmp_path),
        )
    if release not in ("0.3", "0.4"):
        features += (
            ordered_keyspaces(cluster, tmp_path),
            fences(cluster),
            backup_spares(cluster, tmp_path),
            reservations_and_watches(cluster),
        )
    if release not in ("0.3", "0.4", "0.5"):
        features += (
            paged_files(cluster, tmp_path),
            tree_patches(cluster),
            block_volumes(cluster, tmp_path),
            budgets_and_rotations(cluster, tmp_path),
        )
    if release == "0.7":
        features.append(paused_collector(cluster))
    try:
        cluster.init().up()
        assert releases() == {release}
        with contextlib.ExitStack() as stack:
            for feature in features:
                stack.enter_context(feature)
            for node in cluster.nodes:
                cluster.exchange(node, ROOT)
            assert releases() == {VERSION.rpartition(".")[0]}
    finally:
        cluster.destroy()
