"""Real clusters whose volumes are linked as sites or mirrors, on loopback or in network namespaces."""

import contextlib
import hashlib
import itertools
import json
import os
import re
import stat
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

import dfs.blocking
from dfs.client.opening import find_volume
from dfs.geo.reports import ReportReader
from tests.support.clusters.localcluster import LocalCluster
from tests.support.rig.cluster import RigCluster
from tests.support.waiting import wait_until

GEO_TIMEOUT = 240  # seconds; generous, for overloaded machines
_numbers = itertools.count()


class GeoCommands:
    """What tests do with a cluster that its peers know as `name`. A `kind` is "site" or "mirror"."""

    def json(self, *args, **kw):
        return json.loads(self.dfs(*args, "--json", **kw).stdout)

    def add(self, kind, volume, other):
        """Make the cluster `other` a site or mirror of a volume."""
        self.dfs(kind, "add", volume, other.name, "--to", other.dir, "--as", self.name)

    def remove(self, kind, volume):
        """Make the volume an ordinary one in this cluster."""
        self.dfs(kind, "remove", volume, *([self.name] if kind == "site" else []))

    def wait(self, kind, volume, timeout=GEO_TIMEOUT):
        self.dfs(kind, "wait", volume, "--timeout", f"{timeout}s", timeout=timeout + 60)

    def sync(self, volume, timeout=GEO_TIMEOUT):
        self.dfs("site", "sync", volume, "--timeout", f"{timeout}s", timeout=timeout + 60)

    def wait_for_status(self, kind, volume, pattern=None):
        """Wait until `status` fails with a line that matches `pattern`, or succeeds without one."""
        runs = []

        def is_shown():
            runs.append(done := self.dfs(kind, "status", volume, check=False))
            if pattern is None:
                return done.returncode == 0
            return done.returncode == 1 and re.search(pattern, done.stdout, re.MULTILINE)

        wait_until(is_shown, GEO_TIMEOUT, lambda: f"{pattern} in {runs[-1]}\n{self.logs()}")

    def assert_sound(self, volume):
        """`dfs fsck` finds no problem, and no metadata daemon or worker has logged a bug."""
        report = self.json("fsck", volume, timeout=GEO_TIMEOUT)
        assert report["ok"], report
        for node in self.nodes:
            assert "Traceback" not in self.log(node), self.log(node)

    def saved_snapshot(self, volume):
        """The name of the one snapshot that holds what a volume had before it was demoted."""
        (name,) = re.findall(r"before-mirror-\S+", self.dfs("snapshot", "list", volume).stdout)
        return name

    def metrics_address(self):
        """The metrics address of the first metadata daemon."""
        return self.status()["nodes"][0]["roles"]["metadata"]["metrics"]

    def worker(self):
        """(node, pid) of the replication worker: the child process that has a peer's credential."""
        found = []

        def is_found():
            for node in self.nodes:
                daemon = self.pid(node, "metadata")
                with contextlib.suppress(OSError):  # Processes and descriptors come and go.
                    for pid in Path(f"/proc/{daemon}/task/{daemon}/children").read_text().split():
                        files = map(os.readlink, Path(f"/proc/{pid}/fd").iterdir())
                        if any(file.startswith("/memfd:peer") for file in files):
                            found.append((node, int(pid)))
            return found

        wait_until(is_found, GEO_TIMEOUT, f"{self.name} has a worker")
        return found[0]


class LoopbackSite(GeoCommands, LocalCluster):
    """A cluster on loopback ports."""

    def __init__(self, base, name, nodes=1):
        super().__init__(base / name, nodes)
        self.dir.parent.mkdir()
        self.name = name
        self.env["DFS_TIMEOUT"] = "90"

    def open(self, volume, **options):
        return dfs.blocking.open_volume(
            self.dir / "cluster.json", volume, timeout=GEO_TIMEOUT, **options
        )

    def wait_for_capture(self, volume):
        """Wait until the state that this site would offer has all that is committed, even if paused."""

        async def wait(cluster):
            info, _ = await find_volume(cluster, volume, timeout=GEO_TIMEOUT)
            since = cluster.clock.elapsed_ns()

            def has_captured(report):
                return (report.reached(report.site, report.site) or 0) >= since

            report = await ReportReader(cluster, info.volume_id).wait_for(has_captured, GEO_TIMEOUT)
            assert has_captured(report), report

        self.ask(wait)

    def write(self, volume, files):
        """Write files, given as name -> content, without the cost of a mount."""
        with self.open(volume) as opened:
            for name, content in files.items():
                opened.write_bytes(f"/{name}", content)

    def read(self, volume, at=None):
        """Name -> content of the files in the root directory of a volume that is at rest."""
        with self.open(volume, mode="ro", at=at) as opened:
            return {name: opened.read_bytes(f"/{name}") for name in opened.list()}

    @contextlib.contextmanager
    def mounted(self, volume, *options):
        where = self.mount(volume, self.dir.parent / f"mount-{next(_numbers)}", *options)
        try:
            yield where
        finally:
            self.umount(where)


@contextlib.contextmanager
def running(base, name, nodes=1):
    """A running `LoopbackSite`."""
    site = LoopbackSite(base, name, nodes)
    try:
        yield site.init().up()
    finally:
        site.destroy()


@contextlib.contextmanager
def linked(kind, here, there, files=None):
    """The name of a new volume of `here` with these files, of which `there` is a site or mirror.

    Afterwards both copies are checked. The link is then removed, as even an idle one takes CPU time.
    """
    volume = f"v{next(_numbers)}"
    here.dfs("volume", "create", volume)
    if files:
        here.write(volume, files)
    here.add(kind, volume, there)
    here.wait(kind, volume)
    try:
        yield volume
        for site in (here, there):
            site.assert_sound(volume)
    finally:
        for site in (here, there):
            site.remove(kind, volume)


class NamespaceSite(GeoCommands, RigCluster):
    """A cluster of one node, on the machine `name` of a rig that it shares with other sites."""

    daemon_options = ("--metrics", "0")
    has_disks = False

    def __init__(self, rig, name):
        super().__init__(rig, [name], base=rig.base / name)
        self.dir.parent.mkdir()
        self.name = name
        self.roles = ("metadata",)
        self.env["DFS_TIMEOUT"] = "90"


@contextlib.contextmanager
def sites_on(rig):
    """A list with a running `NamespaceSite` for each machine of a rig."""
    sites = [NamespaceSite(rig, name) for name in rig.machines]
    with contextlib.ExitStack() as stack:
        for site in sites:
            stack.callback(site.destroy)
        with ThreadPoolExecutor() as pool:
            begun = list(pool.map(NamespaceSite.begin, sites))
        yield begun


def scrape(address):
    """The samples of a metrics page."""
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=GEO_TIMEOUT) as answer:
        families = text_string_to_metric_families(answer.read().decode())
    return [sample for family in families for sample in family.samples]


def describe(path):
    """(mode, mtime, digest of the content or target of the link) of one file or directory."""
    info, content = path.lstat(), None
    if stat.S_ISLNK(info.st_mode):
        content = os.readlink(path)
    elif stat.S_ISREG(info.st_mode):
        content = hashlib.sha256(path.read_bytes()).hexdigest()
    return info.st_mode, info.st_mtime_ns, content


def described(top):
    """Relative path -> `describe(path)` for everything below a directory."""
    return {str(path.relative_to(top)): describe(path) for path in top.rglob("*")}


def untagged(name):
    """A name without the ID at the end of a conflict copy's name."""
    return re.sub(r"(\.conflict-[a-z]+)-[0-9a-f]{6}$", r"\1", name)


def contents(top):
    """Untagged relative path -> content of the files below a directory."""
    files = [path for path in top.rglob("*") if not path.is_dir()]
    found = {untagged(str(path.relative_to(top))): path.read_bytes() for path in files}
    assert len(found) == len(files), f"a site has two conflict copies of a file: {files}"
    return found


def wait_for_equal(read, wanted, timeout=GEO_TIMEOUT):
    """Wait until `read()` returns the dict `wanted`. Files may vanish while it reads them."""
    differences = {}

    def is_equal():
        differences.clear()
        try:
            found = read()
        except FileNotFoundError as e:
            differences[e.filename] = "vanished"
        else:
            pairs = {key: (found.get(key), wanted.get(key)) for key in sorted({*found, *wanted})}
            differences.update((key, pair) for key, pair in pairs.items() if pair[0] != pair[1])
        return not differences

    wait_until(is_equal, timeout, lambda: f"{len(differences)} differ: {differences!s:.3000}")
