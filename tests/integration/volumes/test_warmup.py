"""The disk cache with real mounts, `dfs warmup` and the mount service."""

import json
import random
import re
import shutil
import subprocess
import urllib.request

import pytest

from dfs.errors import InvalidArgument
from dfs.mountservice.client import MountRequest
from tests.support.clusters.localcluster import LocalCluster, free_ports
from tests.support.hosts.cachedisk import cache_disk
from tests.support.services.mountservice import Service

pytestmark = [pytest.mark.mount, pytest.mark.full]

MIB = 1 << 20
TEXT = b"a recognizable sentence. "
VOLUMES = {"plain": [], "encrypted": ["--encrypt"], "coded": ["--erasure=2+1"]}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    base = tmp_path_factory.mktemp("warmup")
    cluster = LocalCluster(base)
    (base / "key").write_text("a long enough secret")
    cluster.env["DFS_KEY_FILE"] = str(base / "key")
    try:
        cluster.init()
        yield cluster.up()
    finally:
        cluster.destroy()


@pytest.fixture
def cache(tmp_path):
    with cache_disk(tmp_path / "cache") as path:
        yield path


def write_tree(top):
    rng = random.Random(1)
    (top / "sub").mkdir(parents=True)
    (top / "sub/text").write_bytes(TEXT * 20_000)
    (top / "tiny").write_bytes(TEXT)
    (top / "empty").touch()
    (top / "large").write_bytes(rng.randbytes(9 * MIB + 5))
    for offset in 100, 5 * MIB - 7, 20 * MIB:  # fragmented and sparse
        with (top / "large").open("r+b") as file:
            file.seek(offset)
            file.write(rng.randbytes(100_000))
    return read_tree(top)


def read_tree(top):
    return {path.name: path.read_bytes() for path in top.rglob("*") if path.is_file()}


def warmup(cluster, *arguments):
    return json.loads(cluster.dfs("warmup", "--json", *arguments).stdout)


@pytest.mark.parametrize("volume", VOLUMES)
def test_a_warm_cache_needs_no_chunkserver_and_damage_is_harmless(volume, cluster, cache, tmp_path):
    where, option = tmp_path / "m", f"--cache-dir={cache}"
    expected = write_tree(tmp_path / "local")

    def read_in_new_mount():
        address = f"127.0.0.1:{free_ports(1)}"
        cluster.mount(volume, where, option, f"--metrics={address}")
        assert read_tree(where) == expected
        with urllib.request.urlopen(f"http://{address}/metrics") as response:
            found = re.findall(r"(?m)^dfs_disk_cache_(\w+)_total (.+)", response.read().decode())
        cluster.umount(where)
        return {name: float(value) for name, value in found}

    cluster.dfs("volume", "create", volume, *VOLUMES[volume])
    cluster.mount(volume, where)
    write_tree(where)
    cluster.umount(where)
    first, second = (warmup(cluster, option, f"{volume}:/") for _ in range(2))
    assert (first["files"], first["fits"], second["fetched_bytes"]) == (4, True, 0)
    assert second["already_cached_bytes"] == first["fetched_bytes"] > 9 * MIB

    files = sorted(cache.rglob("*.blocks"), key=lambda file: file.stat().st_size)
    assert any(TEXT in file.read_bytes() for file in files) == (volume != "encrypted")
    try:
        for node in cluster.nodes:
            cluster.kill(node, ["chunkserver"])
        assert read_in_new_mount()["miss_bytes"] == 0
    finally:
        cluster.up()

    shutil.copy(files[-1], files[-2])
    files[-3].write_bytes(files[-3].read_bytes()[:1000])
    with files[-1].open("r+b") as file:
        file.seek(2 * MIB)
        file.write(b"damage")
    assert read_in_new_mount()["corrupt_reads"] >= 3
    assert warmup(cluster, option, f"{volume}:/")["fetched_bytes"] == 0  # the mount repaired it


def test_problems_are_explained(cluster, cache, tmp_path):
    cluster.dfs("volume", "create", "big")
    (tmp_path / "file").write_bytes(b"".join(bytes([n + 1]) * MIB for n in range(80)))
    cluster.dfs("put", tmp_path / "file", "big:/file")
    assert "no cache is selected" in cluster.dfs("warmup", "big:/", check=False).stderr
    options = f"--cache-dir={cache}", "--cache-size=64M"
    done = cluster.dfs("warmup", *options, "big:/absent", "big:/file", check=False)
    assert done.returncode == 1
    assert re.search(r"(?s)big:/absent.*too small to keep all of 80", done.stderr)

    broken, where = f"--cache-dir={tmp_path}/file", tmp_path / "m"
    assert "Not a directory" in cluster.refused("warmup", broken, "big:/")
    where.mkdir()
    cluster.mounts.append(where)
    assert "inside the mount" in cluster.refused("mount", f"--cache-dir={where}/c", "big", where)
    assert "cannot be used" in cluster.dfs("mount", broken, "big", where).stderr
    with (where / "file").open("rb") as file:
        assert file.read(3) == b"\1\1\1"
    cluster.umount(where)


def test_whether_a_tree_fits_does_not_follow_from_its_size(cluster, tmp_path):
    rng, local, disk = random.Random(3), tmp_path / "local", tmp_path / "disk"
    shared = rng.randbytes(4 * MIB)
    trees = {"old": [rng.randbytes(12 * MIB)], "copies": [shared] * 6}
    for tree, contents in trees.items():
        (local / tree).mkdir(parents=True)
        for number, data in enumerate(contents):
            (local / tree / str(number)).write_bytes(data)
    cluster.dfs("volume", "create", "fit")
    cluster.dfs("sync", local, "fit:/")
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-osize=16m,nr_inodes=1000", "x", disk], check=True)
    try:
        assert warmup(cluster, f"--cache-dir={disk}", "fit:/old")["fits"]
        copies = warmup(cluster, f"--cache-dir={disk}", "fit:/copies")
        assert (copies["fits"], copies["fetched_bytes"]) == (True, len(shared))
        for number in range(960):
            (disk / str(number)).touch()
        assert not warmup(cluster, f"--cache-dir={disk}", "fit:/old")["fits"]
    finally:
        subprocess.run(["umount", disk], check=True)


def test_only_the_operator_chooses_the_cache_of_the_mount_service(cluster, cache, tmp_path_factory):
    base = tmp_path_factory.mktemp("service")
    expected, option = write_tree(base / "local"), f"--cache-dir={cache}"
    cluster.dfs("volume", "create", "served")
    cluster.dfs("sync", base / "local", "served:/")
    service, target = Service(base, cluster), str(base / "m")
    try:
        service.start(option, "--cache-size=100Mi")
        with pytest.raises(InvalidArgument, match="there is no option"):
            service.ask("attach", MountRequest("served", target, options=[f"cache-dir={base}/x"]))
        service.ask("attach", MountRequest("served", target), wait=60)
        assert read_tree(base / "m") == expected
        service.ask("detach", target)
    finally:
        service.close()
    result = warmup(cluster, option, "served:/")
    assert result["already_cached_bytes"] > 0
    assert result["capacity_bytes"] == 100 * MIB


def test_fsck_reports_lost_chunks_that_are_cached_and_put_stores_them_again(cache, tmp_path):
    cluster, file = LocalCluster(tmp_path, nodes=1), tmp_path / "file"
    file.write_bytes(random.Random(2).randbytes(MIB))
    try:
        cluster.init()
        (cluster.dir / "dfs.toml").write_text(f'[mount]\ncache-dir = "{cache}"\n')
        cluster.up().dfs("volume", "create", "v")
        cluster.dfs("put", file, "v:/file")
        assert warmup(cluster, "v:/")["fetched_bytes"] == MIB
        cluster.kill("node1", ["chunkserver"])
        for segment in [*cluster.dir.rglob("*.seg"), *cluster.dir.rglob("*.hint")]:
            segment.unlink()
        cluster.up()
        assert warmup(cluster, "v:/")["already_cached_bytes"] == MIB
        (cache / "cold").mkdir()
        assert "v:/file" in cluster.refused("warmup", f"--cache-dir={cache}/cold", "v:/")
        assert "replica of chunk" in cluster.dfs("fsck", "v", check=False).stdout
        cluster.dfs("put", file, "v:/again")
        cluster.dfs("fsck", "v")
    finally:
        cluster.destroy()
