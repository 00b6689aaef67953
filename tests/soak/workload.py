"""The work of the soak test. Each cycle writes new files, and leaves as much as it found."""

import contextlib
import fcntl
import json
import os
import shutil
import socket
from random import Random
from urllib.parse import urlsplit

from dfs.admin import garbage_collection
from dfs.metadata.collector import URGENT_CYCLES
from dfs.mounts.serving import serving
from tests.soak.levels import MIB
from tests.soak.readings import cpu_seconds
from tests.support.clusters.localcluster import mount_process, wait_gone
from tests.support.clusters.meteredmount import tree, write_synced
from tests.support.services.csidriver import Pod
from tests.support.waiting import wait_until

HOME = "home"  # the volume that lasts
TIMEOUT = 300  # seconds
PAGE = 4096
SMALL_FILES = 150  # Their data is inline, so an hour fills a journal segment and many memtables.


class SoakWorkload:
    """`mounts` are two long-lived mounts of `HOME`, and `s3` is a client of the gateway."""

    def __init__(self, cluster, mounts, s3, dashboard, driver):
        self._cluster, self._mounts = cluster, mounts
        self._s3, self._dashboard, self._driver = s3, dashboard, driver
        self._random = Random(1)
        self._archive = self._write_tree(mounts[0] / "archive")
        self._database = bytearray(self._random.randbytes(64 * PAGE))
        write_synced(mounts[0] / "database", self._database)
        self.cycles = 0
        self.unmounted_cpu = 0.0  # seconds that the short-lived mounts have used

    def cycle(self):
        """Do one round of work, and collect its garbage."""
        self.cycles += 1
        name, dfs = f"cycle{self.cycles}", self._cluster.dfs
        writer, reader = self._mounts if self.cycles % 2 else reversed(self._mounts)
        files = self._write_tree(writer / name)
        self._update_database(writer, reader)
        dfs("snapshot", "create", HOME, name)
        assert tree(reader / name) == files
        self._browse(f"/{name}/large", files["large"])
        self._use_gateway(name)
        with (reader / name / "large").open("rb") as orphan:
            shutil.rmtree(writer / name)
            assert orphan.read() == files["large"]
        for mount in self._mounts:
            assert (mount / ".snapshots" / name / name / "0").read_bytes() == files["0"]
        if self.cycles % 2:
            self._mount_clone("clone")
        else:
            self._run_pod(name)
        self._drop_connections()
        dfs("snapshot", "delete", HOME, name)
        self._collect()

    def verify(self):
        """Check the lasting data through a mount with empty caches, and with `dfs fsck`."""
        with self._mounted(HOME) as top:
            assert sorted(os.listdir(top)) == ["archive", "database"]
            assert tree(top / "archive") == self._archive
            assert (top / "database").read_bytes() == self._database
        report = json.loads(self._cluster.dfs("fsck", "--json", HOME).stdout)
        assert report["ok"], report

    def _write_tree(self, top):
        files = {str(n): self._random.randbytes(PAGE - n) for n in range(SMALL_FILES)}
        top.mkdir()
        for name, data in files.items():
            (top / name).write_bytes(data)
        files["large"] = self._random.randbytes(2 * MIB)
        write_synced(top / "new", files["large"])
        (top / "new").rename(top / "large")
        return files

    def _update_database(self, writer, reader):
        with (writer / "database").open("r+b", buffering=0) as file:
            for start in self._random.sample(range(0, len(self._database), PAGE), 10):
                fcntl.lockf(file, fcntl.LOCK_EX, PAGE, start)
                self._database[start : start + PAGE] = page = self._random.randbytes(PAGE)
                os.pwrite(file.fileno(), page, start)
                os.fsync(file)
        with (reader / "database").open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            assert file.read() == self._database

    def _browse(self, path, data):
        get = self._dashboard.http.get
        for page in ("/", "/nodes", "/volumes", f"/volumes/{HOME}/snapshots"):
            get(page).raise_for_status()
        assert get(f"/volumes/{HOME}/download", params={"path": path}).content == data

    def _use_gateway(self, name):
        s3 = self._s3
        s3.create_bucket(Bucket=name)
        # The gateway does not report the size of its data cache, so `HOME` gets only inline data.
        for bucket, size in ((name, MIB), (HOME, 1000)):
            where, data = {"Bucket": bucket, "Key": f"{name}.object"}, self._random.randbytes(size)
            s3.put_object(**where, Body=data)
            assert s3.get_object(**where)["Body"].read() == data
            assert s3.list_objects_v2(Bucket=bucket, Prefix=where["Key"])["KeyCount"] == 1
            s3.delete_object(**where)
        s3.delete_bucket(Bucket=name)

    def _mount_clone(self, name):
        self._cluster.dfs("volume", "clone", HOME, name)
        with self._mounted(name) as top:
            assert tree(top / "archive") == self._archive
            write_synced(top / "archive/large", self._random.randbytes(MIB))
        self._cluster.dfs("volume", "delete", "--yes", name)

    @contextlib.contextmanager
    def _mounted(self, volume):
        cluster = self._cluster
        top = cluster.mount(volume, cluster.dir.parent / f"mount-of-{volume}")
        (pid,) = serving(top)
        yield top
        self.unmounted_cpu += cpu_seconds([mount_process(pid)])
        cluster.umount(top)
        cluster.mounts.remove(top)
        wait_gone(pid, TIMEOUT)

    def _run_pod(self, name):
        volume = self._driver.create(name).volume_id
        pod = Pod(self._driver, volume, name, staging=f"staging-{name}").stage()
        file, data = pod.publish() / "file", self._random.randbytes(MIB)
        write_synced(file, data)
        assert self._cluster.dfs("cat", f"{name}:/file", text=False).stdout == data
        pod.end()
        self._driver.delete(volume)

    def _drop_connections(self):
        """Connect to every server and leave without a request, as TCP health probes do."""
        nodes = self._cluster.map().nodes
        daemons = [address for node in nodes for address in (node.metadata_addr, node.chunk_addr)]
        for url in map(urlsplit, [*daemons, self._s3.meta.endpoint_url, self._dashboard.url]):
            socket.create_connection((url.hostname, url.port), TIMEOUT).close()

    def _collect(self):
        def number():
            return self._cluster.ask(garbage_collection.status)["round"].get("round", 0)

        done = number() + URGENT_CYCLES
        self._cluster.ask(garbage_collection.run)
        wait_until(lambda: number() >= done, 2 * TIMEOUT, "garbage is collected", interval=2)
