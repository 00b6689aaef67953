"""Erasure-coded volumes on real processes: three machines with two disks each."""

import json
import os
import shutil
from itertools import combinations
from random import Random
from urllib.request import urlopen

import pytest
import trio

from dfs.errors import AlreadyExists, InvalidArgument
from dfs.mountservice import dockervolume
from tests.support.clusters.localcluster import LocalCluster, free_ports
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.clusters.redundancy import stored_as
from tests.support.services import csidriver
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full

DISKS = [f"node{node}-disk{disk}" for node in (1, 2, 3) for disk in (1, 2)]
DATA = Random(1).randbytes((32 << 20) + 70_000)  # the end is too short to be coded
SHORT = DATA[: 5 << 20]
WAIT = 240  # seconds


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    c = LocalCluster(tmp_path_factory.mktemp("erasure"), disks=2)
    try:
        c.init().up()
        empty = disk_usage(c)
        created = c.dfs("volume", "create", "--erasure", "4+2", "archive").stdout
        assert created == "created volume archive, erasure coding 4+2\n"
        put(c, "archive", DATA)
        wait_whole(c, "archive")
        c.stored = disk_usage(c) - empty
        yield c
    finally:
        c.destroy()


def disk_usage(cluster):
    return sum(512 * path.stat().st_blocks for path in cluster.dir.glob("*/chunks/**/*.seg"))


def put(cluster, volume, data):
    source = cluster.dir.parent / "source"
    source.write_bytes(data)
    cluster.dfs("put", source, f"{volume}:/file")


def holds(cluster, volume, data):
    return cluster.dfs("cat", f"{volume}:/file", text=False).stdout == data


def classes(cluster, volume, path="file"):
    return stored_as(cluster.dir / "cluster.json", volume, path)


def wait_whole(cluster, volume):
    def fsck():
        return cluster.dfs("fsck", "--all-copies", volume, check=False)

    wait_until(lambda: fsck().returncode == 0, WAIT, lambda: fsck().stdout + cluster.logs())


def read_without(cluster, disks):
    for disk in disks:
        cluster.kill(disk)
    try:
        assert holds(cluster, "archive", DATA), disks
    finally:
        cluster.up(*disks)


def test_a_large_file_takes_one_and_a_half_times_its_size(cluster):
    assert 1.5 <= cluster.stored / len(DATA) <= 1.55


def test_commands_show_the_scheme(cluster):
    info = json.loads(cluster.dfs("volume", "info", "--json", "archive").stdout)
    listed = json.loads(cluster.dfs("volume", "list", "--json").stdout)[0]
    assert (info["erasure"], info["copies"]) == (listed["erasure"], listed["copies"]) == ("4+2", 3)
    assert "erasure coding 4+2" in cluster.dfs("volume", "info", "archive").stdout
    assert cluster.dfs("volume", "list").stdout.splitlines()[1].split()[:2] == ["archive", "4+2"]


def test_a_scheme_that_cannot_work_is_refused(cluster):
    assert "8+3" in cluster.refused("volume", "create", "--erasure", "8+3", "wide")
    assert "host" in cluster.refused("volume", "set", "--erasure", "5+1", "archive")
    assert "exists" in cluster.refused("volume", "create", "--erasure", "2+2", "archive")
    for options in (["--erasure", "4"], ["--erasure", "4+2", "--copies", "2"]):
        assert cluster.dfs("volume", "create", *options, "bad", check=False).returncode == 2
    assert [str(scheme) for scheme in cluster.map().schemes] == ["4+2"]


def test_docker_creates_a_volume_with_a_scheme(cluster):
    def create(**options):
        wanted = dockervolume.parse("docker", options)
        trio.run(dockervolume.create, cluster.dir / "cluster.json", wanted)

    create(erasure="4+2")
    assert "erasure coding 4+2" in cluster.dfs("volume", "info", "docker").stdout
    create(erasure="4+2")
    with pytest.raises(AlreadyExists, match="different erasure"):
        create(erasure="2+1")
    with pytest.raises(InvalidArgument, match="cannot be used together"):
        create(erasure="4+2", copies="3")


@pytest.mark.mount
def test_a_storage_class_has_a_scheme(cluster, tmp_path):
    coded = {"erasure": "4+2"}
    with csidriver.running(tmp_path, cluster) as driver:
        made = driver.create("claim", csidriver.GIB, parameters=coded)
        assert driver.create("claim", csidriver.GIB, parameters=coded) == made
        assert "erasure coding 4+2" in cluster.dfs("volume", "info", "claim").stdout
        free = [driver("GetCapacity", parameters=p).available_capacity for p in (coded, {})]
        assert free[0] > 1.5 * free[1]
        request = {"name": "wide", "volume_capabilities": [csidriver.WRITER]}
        driver.refused(
            "FAILED_PRECONDITION", "CreateVolume", **request, parameters={"erasure": "8+3"}
        )


@pytest.mark.mount
def test_a_mounted_volume_is_converted_in_both_directions(cluster, tmp_path):
    cluster.dfs("volume", "create", "v")
    put(cluster, "v", SHORT)
    mount = cluster.mount("v", tmp_path / "mount")
    replicated = os.statvfs(mount).f_blocks
    changed = cluster.dfs("volume", "set", "--erasure", "4+2", "v").stdout
    assert changed == "volume v: quota none, erasure coding 4+2\n"
    wait_until(lambda: round(os.statvfs(mount).f_blocks / replicated, 1) == 2, WAIT, "df doubles")
    with (mount / "new").open("wb", buffering=0) as file:
        file.write(SHORT[::-1])
        os.fsync(file.fileno())
    assert classes(cluster, "v") == {"4+2"} <= classes(cluster, "v", "new")
    assert (mount / "file").read_bytes() == SHORT
    cluster.dfs("volume", "set", "--copies", "3", "v")
    assert classes(cluster, "v") == classes(cluster, "v", "new") == {0}
    assert holds(cluster, "v", SHORT)
    cluster.umount(mount)


@pytest.mark.mount
def test_a_backup_is_received_and_mounted_while_a_disk_is_down(cluster, tmp_path):
    port = free_ports(1)

    def counters():
        with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            page = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines())
        return [
            float(page[f"dfs_mount_{n}_total"]) for n in ("degraded_reads", "erasure_fallbacks")
        ]

    cluster.dfs("send", "archive", "-o", tmp_path / "backup")
    cluster.kill("node2-disk1")
    try:
        cluster.dfs("receive", "received", "-i", tmp_path / "backup")
        mount = cluster.mount("received", tmp_path / "mount", f"--metrics={port}")
        assert counters() == [0, 0]
        assert (mount / "file").read_bytes() == DATA
        assert counters()[0] > counters()[1] == 0
        (mount / "new").write_bytes(SHORT[::-1])
        wait_until(lambda: counters()[1] > 0, WAIT, "a fallback")
        cluster.umount(mount)
    finally:
        cluster.up("node2-disk1")


def test_an_encrypted_volume_is_converted_and_copied(cluster, tmp_path, monkeypatch):
    (tmp_path / "key").write_text("the key of the vault")
    monkeypatch.setenv("DFS_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.setitem(cluster.env, "DFS_KEY_FILE", str(tmp_path / "key"))
    cluster.dfs("volume", "create", "--encrypt", "vault")
    put(cluster, "vault", SHORT)
    cluster.dfs("volume", "set", "--erasure", "4+2", "vault")
    cluster.dfs("cp", "vault:/file", "vault:/copy")
    assert classes(cluster, "vault") == classes(cluster, "vault", "copy") == {"4+2"}
    assert holds(cluster, "vault", SHORT)
    cluster.dfs("volume", "set", "--copies", "2", "vault")
    assert holds(cluster, "vault", SHORT)


@pytest.mark.mount
@pytest.mark.slow
def test_encrypted_data_from_an_outage_becomes_erasure_coded(cluster, tmp_path, monkeypatch):
    """The cluster converts one volume without its key, and an exclusive mount the other."""
    (tmp_path / "key").write_text("the key of both volumes")
    monkeypatch.setenv("DFS_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.setitem(cluster.env, "DFS_KEY_FILE", str(tmp_path / "key"))
    volumes = "idle", "mounted"
    cluster.kill("node2-disk1")
    try:
        for volume in volumes:
            cluster.dfs("volume", "create", "--encrypt", "--erasure", "4+2", volume)
            put(cluster, volume, SHORT)
            assert classes(cluster, volume) == {3}
        mount = cluster.mount("mounted", tmp_path / "mount", "--exclusive")
    finally:
        cluster.up("node2-disk1")
    wait_until(lambda: all(classes(cluster, v) == {"4+2"} for v in volumes), WAIT, interval=5)
    assert holds(cluster, "idle", SHORT)
    assert (mount / "file").read_bytes() == SHORT
    cluster.umount(mount)


def test_a_backup_is_restored_into_a_cluster_of_one_node(cluster, seoul, tmp_path):
    cluster.dfs("backup", "add", "archive", "--to", tmp_path)
    cluster.dfs("backup", "run")
    assert len(DATA) < sum(path.stat().st_size for path in tmp_path.rglob("*")) < 1.01 * len(DATA)
    received = seoul.dfs("backup", "restore", "archive", "rescued", "--from", tmp_path)
    assert "may lose it with one host" in received.stderr
    wait_whole(seoul, "rescued")
    seoul.write("rescued", {"new": SHORT[::-1]})
    seoul.dfs("volume", "set", "--copies", "1", "rescued")
    assert seoul.read("rescued") == {"file": DATA, "new": SHORT[::-1]}
    assert classes(seoul, "rescued") == {0}


def test_a_mirror_on_one_node_follows_a_conversion(cluster, busan):
    cluster.dfs("volume", "create", "source")
    put(cluster, "source", SHORT)
    cluster.dfs("mirror", "add", "source", "busan", "--to", busan.dir)
    cluster.dfs("volume", "set", "--erasure", "4+2", "source")
    cluster.dfs("mirror", "wait", "source", "--timeout", "100s")
    assert classes(busan, "source") == {"4+2"}
    assert holds(busan, "source", SHORT)
    cluster.dfs("mirror", "remove", "source")


@pytest.mark.slow
def test_the_volume_is_readable_with_any_two_servers_down(cluster):
    for disks in combinations(DISKS, 2):
        read_without(cluster, disks)


def test_two_lost_disks_are_rebuilt(cluster):
    lost = "node1-disk2", "node3-disk1"
    for disk in lost:
        cluster.kill(disk)
        shutil.rmtree(cluster.dir / disk / "chunks")
    assert holds(cluster, "archive", DATA)
    assert cluster.dfs("fsck", "--all-copies", "archive", check=False).returncode
    for disk in lost:
        cluster.dfs("node", "disk", "replace", disk)
    wait_whole(cluster, "archive")
    read_without(cluster, ("node2-disk1", "node2-disk2"))  # this needs every rebuilt fragment


def test_releases_work_until_a_volume_is_erasure_coded(tmp_path, released, released_with_survive):
    c = Versions(tmp_path)
    create = "volume", "create", "--erasure", "2+1", "coded"
    try:
        c.upgraded_from(released_with_survive)
        c.exchange("node3", released_with_survive)
        c.tree = ROOT
        c.dfs("volume", "create", "v")
        put(c, "v", SHORT)
        assert "node3" in c.refused(*create)
        c.exchange("node3", ROOT)
        for c.tree in (released, released_with_survive):
            assert holds(c, "v", SHORT)
        c.tree = ROOT
        wait_until(lambda: c.dfs(*create, check=False).returncode == 0, WAIT, c.logs)
        for volume in ("v", "coded"):
            c.dfs("send", volume, "-o", tmp_path / volume)
        for c.tree in (released, released_with_survive):
            assert "this program knows up to 2: upgrade dfs" in c.refused("ls", "v:/")
        c.dfs("receive", "--check", "-i", tmp_path / "v")
        assert "a stream of version 2" in c.refused("receive", "--check", "-i", tmp_path / "coded")
    finally:
        c.destroy()
