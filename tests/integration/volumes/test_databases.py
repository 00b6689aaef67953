"""Stateful programs on a claim of the class dfs-db keep every record that they have acknowledged.

`tests/support/workloads/databases` runs them. They need the Debian packages mariadb-server,
redis-server, etcd-server and etcd-client, which `tests/run.sh --full` installs.
"""

import itertools
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.localcluster import LocalCluster, free_ports
from tests.support.hosts.process_groups import end_group
from tests.support.plugins.needs import require
from tests.support.waiting import wait_until
from tests.support.workloads.databases.programs import PROGRAMS

pytestmark = [pytest.mark.mount, pytest.mark.full]

ROOT = Path(__file__).resolve().parents[3]
MIB = 1 << 20
QUOTA = 400 * MIB
OUTAGE = 60  # seconds
PATIENCE = 240  # seconds for a program to start, or to make progress
FIRST_RECORDS = itertools.count(0, 1_000_000)  # of each run, also on a clone
EACH = pytest.mark.parametrize("name", PROGRAMS)


class Claim:
    """A volume, its mount, and the program on it."""

    def __init__(self, cluster, base, name, volume, port):
        self.cluster, self.name, self.volume = cluster, name, volume
        self.base = base / volume
        self.path, self.scratch = self.base / "mount", self.base / "scratch"
        self.scratch.mkdir(parents=True)
        self.port = port
        self.process = None
        self.mount()

    def mount(self):
        options = "--exclusive", "--hard", "--pid-file", self.base / "pid"
        self.cluster.mount(self.volume, self.path, *options)

    def unmount(self):
        """Remove the mount. The command also fails if it has removed one that lost writes."""
        done = self.cluster.dfs("umount", self.path, check=False)
        assert not mounts_at(self.path), done.stderr
        self.cluster.mounts.remove(self.path)
        return done

    def _spawn(self, action, *more, output, may_crash=False):
        command = [sys.executable, "-m", "tests.support.workloads.databases", self.name, action]
        variables = os.environ | {"TMPDIR": str(self.scratch), "MAY_CRASH": "1" * may_crash}
        with open(self.base / "log", "a") as log, open(output, "a") as out:
            self.process = subprocess.Popen(
                [*command, self.path, str(self.port), *more],
                stdin=subprocess.DEVNULL, stdout=out, stderr=log, cwd=ROOT, env=variables,
                start_new_session=True,
            )  # fmt: skip

    def log(self):
        return f"{self.name}: {(self.base / 'log').read_text(errors='replace')[-3000:]}"

    def start(self, may_crash=True):
        first = str(next(FIRST_RECORDS))
        self._spawn("load", first, output=self.base / "replies", may_crash=may_crash)

    def _replies(self, word):
        lines = (self.base / "replies").read_text().splitlines(keepends=True)
        return [line.split()[1] for line in lines if line.startswith(word) and line[-1] == "\n"]

    def acknowledged(self):
        return set(map(int, self._replies("ack")))

    def errors(self):
        return len(self._replies("error"))

    def has_exited(self):
        return self.process.poll() is not None

    def await_progress(self, may_exit=False):
        wanted = len(self.acknowledged()) + 20

        def is_decided():
            return self.has_exited() or len(self.acknowledged()) >= wanted

        wait_until(is_decided, PATIENCE, f"{self.name} stores records")
        assert may_exit or not self.has_exited(), self.log()

    def stop(self):
        self.process.terminate()
        self.process.wait(PATIENCE)

    def kill(self):
        """End the program and its server, and remove the mount of an image."""
        if self.process is not None:
            end_group(self.process, timeout=PATIENCE)
        for path in filter(os.path.ismount, self.scratch.iterdir()):
            subprocess.run(["umount", path], check=True, timeout=PATIENCE)

    def verify(self, acknowledged):
        output = self.base / "whole"
        output.unlink(missing_ok=True)
        self._spawn("verify", output=output)
        assert self.process.wait(PATIENCE) == 0, self.log()
        assert acknowledged
        assert sorted(acknowledged - set(map(int, output.read_text().split()))) == []

    def stop_and_verify(self):
        self.stop()
        unmounted = self.unmount()
        assert unmounted.returncode == 0, unmounted.stderr
        self.mount()
        self.verify(self.acknowledged())


class Claims:
    """Creates claims. Each program is initialized once, and later runs on clones of that volume."""

    def __init__(self, cluster, base):
        self.cluster, self.base, self.open, self.templates, self.count = cluster, base, [], set(), 0
        self.first_port = free_ports(2 * len(PROGRAMS))

    def _port(self):
        return self.first_port + 2 * len(self.open)

    def on(self, name, *source):
        self.count += 1
        volume = f"{name}{self.count}"
        self.cluster.dfs("volume", "clone", *source, volume)
        self.open.append(Claim(self.cluster, self.base, name, volume, self._port()))
        return self.open[-1]

    def new(self, name):
        require(*PROGRAMS[name].commands)
        if name not in self.templates:
            self.cluster.dfs("volume", "create", "--quota-bytes", str(QUOTA), name)
            self.open.append(template := Claim(self.cluster, self.base, name, name, self._port()))
            template.start()
            template.await_progress()
            template.stop()
            self.open.pop().unmount()
            self.templates.add(name)
        return self.on(name, name)

    def close(self):
        while self.open:
            claim = self.open.pop()
            claim.kill()
            claim.unmount()


@pytest.fixture(scope="module")
def all_claims(tmp_path_factory):
    base = tmp_path_factory.mktemp("databases")
    cluster = LocalCluster(base).init().up()
    try:
        yield Claims(cluster, base)
    finally:
        cluster.destroy()


@pytest.fixture
def claims(all_claims):
    yield all_claims
    all_claims.cluster.up()
    all_claims.close()


@EACH
def test_a_full_claim_loses_nothing_and_works_again_when_it_has_grown(claims, name):
    claim = claims.new(name)
    claim.start(may_crash=False)
    claim.await_progress()
    room = os.statvfs(claim.path)
    with open(claim.path / "ballast", "wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, room.f_bavail * room.f_frsize - MIB)
    wait_until(lambda: claim.errors() or claim.has_exited(), PATIENCE, "the claim is full")
    assert os.statvfs(claim.path).f_bavail * room.f_frsize < 2 * MIB, claim.log()
    claims.cluster.dfs("volume", "set", "--quota-bytes", str(2 * QUOTA), claim.volume)
    wait_until(lambda: os.statvfs(claim.path).f_blocks > room.f_blocks, 30, "the claim has grown")
    claim.await_progress(may_exit=True)
    if claim.has_exited():  # as these programs do on a full local disk
        assert name != "redis", claim.log()
        claim.kill()
        claim.start()
        claim.await_progress()
    claim.stop_and_verify()


@EACH
def test_a_mount_that_is_killed_under_load_loses_nothing(claims, name):
    claim = claims.new(name)
    claim.start()
    claim.await_progress()
    os.kill(int((claim.base / "pid").read_text()), signal.SIGKILL)
    claim.kill()
    claim.unmount()
    claim.mount()
    claim.verify(claim.acknowledged())


@EACH
def test_a_clone_under_load_has_all_earlier_records(claims, name):
    claim = claims.new(name)
    claim.start()
    claim.await_progress()
    earlier = claim.acknowledged()
    clone = claims.on(name, claim.volume)
    claim.await_progress()
    claim.stop()
    clone.verify(earlier)


@pytest.mark.parametrize("names", [["redis"], ["mariadb", "etcd", "lmdb", "ext4"]], ids="+".join)
def test_a_killed_node_and_an_outage_of_a_minute_only_delay_the_programs(claims, names):
    cluster, running = claims.cluster, [claims.new(name) for name in names]

    def await_progress():
        for claim in running:
            claim.await_progress()

    for claim in running:
        claim.start()
    await_progress()
    cluster.kill("node2")
    await_progress()
    for node in ("node1", "node3"):
        cluster.kill(node)
    time.sleep(OUTAGE)
    cluster.up()
    await_progress()
    # etcd gives up a request after 7 s by itself.
    assert [claim.log() for claim in running if claim.errors() and claim.name != "etcd"] == []
    for claim in running:
        claim.stop_and_verify()
