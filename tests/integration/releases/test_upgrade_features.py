"""What release 0.3 stored with the features that it introduced is usable after a rolling upgrade."""

import contextlib
from random import Random

import pytest

from tests.support.clusters.geoclusters import LoopbackSite
from tests.support.clusters.meteredmount import MeteredMount, acquire_write_leases, write_synced
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.clusters.redundancy import stored_as
from tests.support.services.s3gateway import GatewayProcess, add_user

pytestmark = [pytest.mark.mount, pytest.mark.full]
LARGE = Random(1).randbytes(1 << 20)
OBJECT = {"Bucket": "objects", "Key": "object"}
UPLOAD = {"Bucket": "objects", "Key": "upload"}


class UpgradedSite(Versions, LoopbackSite):
    """A site whose release can be exchanged."""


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


@contextlib.contextmanager
def sites(cluster, peer):
    """The peer runs the current release throughout."""
    cluster.dfs("volume", "create", "shared")
    cluster.add("site", "shared", peer)
    cluster.write("shared", {"kept": LARGE, "changed": b"old"})
    peer.write("shared", {"remote": b"old"})
    peer.sync("shared")
    yield
    cluster.write("shared", {"remote": b"new"})
    peer.write("shared", {"changed": b"new"})
    peer.sync("shared")
    for site in (cluster, peer):
        assert site.read("shared") == {"kept": LARGE, "changed": b"new", "remote": b"new"}
        site.assert_sound("shared")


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


def test_the_data_of_release_0_3_survives_a_rolling_upgrade(released_with_sites, seoul, tmp_path):
    cluster = UpgradedSite(tmp_path, "old", nodes=3)
    cluster.tree = released_with_sites
    try:
        cluster.init().up()
        assert {n["roles"]["metadata"]["release"] for n in cluster.status()["nodes"]} == {"0.3"}
        with (
            erasure_coding_and_backups(cluster, tmp_path),
            s3_records(cluster),
            sites(cluster, seoul),
            subtree_leases(cluster, tmp_path),
        ):
            for node in cluster.nodes:
                cluster.exchange(node, ROOT)
    finally:
        cluster.destroy()
