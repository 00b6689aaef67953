"""Mounts and chunkservers reuse their memory for bulk data, whatever ends a transfer."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from dfs.mounts.serving import servers_of
from tests.support.clusters.localcluster import wait_gone
from tests.support.rig.cluster import RigCluster
from tests.support.rig.machines import Rig

pytestmark = [pytest.mark.mount, pytest.mark.full]

NODES = ["node1", "node2", "node3"]
SIZE = 9_000_000  # two whole chunks and a part
PAGE = 4096
VOLUMES = {"shared": (), "exclusive": ("--exclusive",)}


def content(name):
    return Random(name).randbytes(SIZE)


def write(file, name, start=0, end=SIZE):
    """Write a part of the file in pieces that share slabs with those of other files."""
    random = Random(name)
    rest = memoryview(content(name))[start:end]
    while rest:
        rest = rest[file.write(rest[: random.choice((70_000, 300_000, 1 << 20))]) :]


def store(path, event=lambda: None):
    """Write and sync a file. The event finds one of its chunks on the way, and more buffered."""
    with open(path, "wb", buffering=0) as file:
        write(file, path.name, end=5_000_000)
        event()
        write(file, path.name, start=5_000_000)
        os.fsync(file)


def abandon_upload(path):
    with open(path, "wb", buffering=0) as file:
        write(file, path.name)
        file.truncate(0)
        path.unlink()


def abandon_download(path):
    with subprocess.Popen(["cat", path], stdout=subprocess.PIPE) as reader:
        assert reader.stdout.read(1 << 20) == content(path.name)[: 1 << 20]
        reader.kill()


def foreign_pages(path):
    """The offsets of the pages that are neither the file's own nor a hole."""
    found = path.read_bytes()
    own = content(path.name)
    pages = {at: found[at : at + PAGE].rstrip(b"\0") for at in range(0, len(found), PAGE)}
    return [at for at, page in pages.items() if not own.startswith(page, at)]


def test_every_file_has_its_own_bytes_after_cancellations_kills_and_power_cuts(tmp_path):
    def mount(volume):
        options = "--survive", "--hard", f"--pid-file={tmp_path}/{volume}.pid", *VOLUMES[volume]
        return cluster.mount(volume, tmp_path / volume, *options, beside="client")

    def kill_mounts():
        for top in tops:
            server = servers_of(int(top.with_suffix(".pid").read_text()))[-1]
            os.kill(server, signal.SIGKILL)
            wait_gone(server)

    def write_during(name, event):
        with ThreadPoolExecutor(4) as pool:
            jobs = [pool.submit(abandon_upload, top / "abandoned") for top in tops]
            store(tops[0] / name, lambda: store(tops[1] / name, event))
        for job in jobs:
            job.result()
        synced.extend(top / name for top in tops)

    with Rig(tmp_path, [*NODES, "client"]) as rig, RigCluster(rig, NODES) as cluster:
        for volume in VOLUMES:
            cluster.dfs("volume", "create", volume)
        tops = [*map(mount, VOLUMES)]
        synced = []
        write_during("kill", kill_mounts)
        write_during("power cut", rig["node3"].power_off)
        cluster.power_on("node3")

        unsynced = [top / "unsynced" for top in tops]
        for path in unsynced:
            path.touch()
        subprocess.run(["sync", *unsynced], check=True)
        for path in unsynced:
            with open(path, "wb", buffering=0) as file:
                write(file, path.name)
        for machine in rig.machines.values():
            machine.power_off()
        cluster.power_on(*NODES)
        rig["client"].power_on()
        tops = [*map(mount, VOLUMES)]

        for path in synced:
            abandon_download(path)
        assert [path for path in synced if path.read_bytes() != content(path.name)] == []
        assert [*map(foreign_pages, unsynced)] == [[], []]
