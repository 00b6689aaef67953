"""SIGTERM stops a daemon cleanly at every stage of its start."""

import re
import signal
import subprocess
import sys
import time

import pytest

from tests.support.clusters.localcluster import LocalCluster
from tests.support.waiting import wait_until

DIRECTORIES = {"metadata": "metadata", "chunkserver": "chunks"}
UP = "INFO dfs.daemon: node node1"
SERVING = "INFO dfs.daemon: serving"
# The log text to wait for, and the seconds between that text and SIGTERM.
MOMENTS = [
    *[(UP, delay) for delay in (0.0, 0.01, 0.03, 0.08)],
    *[(SERVING, delay) for delay in (0.0, 0.01, 0.05, 0.3)],
]


class Daemon:
    """One daemon of node1, as systemd runs it."""

    def __init__(self, cluster, program):
        self.log = cluster.dir / f"{program}.log"
        data = cluster.dir / "node1" / DIRECTORIES[program]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", program, "--data", data, "--map", cluster.dir / "map"],
                stderr=log,
            )

    def wait_for(self, text, timeout=30):
        log = self.log.read_text

        def is_logged():
            found = text in log()
            assert found or self.process.poll() is None, log()
            return found

        wait_until(is_logged, timeout, lambda: f"{text!r} is not in\n{log()}", interval=0.001)

    def stop(self):
        """Send SIGTERM. The daemon must exit successfully and log nothing alarming."""
        self.process.send_signal(signal.SIGTERM)
        status = self.process.wait(20)
        logged = self.log.read_text()
        assert status == 0, logged
        # A daemon that runs alone may warn that it has no peers.
        alarming = [x for x in logged.splitlines() if not re.match(r"\S+Z (INFO|.*not serving)", x)]
        assert not alarming, logged
        assert logged.splitlines()[-1].endswith("INFO dfs.daemon: stopped"), logged

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def node1(tmp_path):
    """A formatted three-node cluster that is not running. Daemons are stopped after the test."""
    cluster = LocalCluster(tmp_path).init()
    daemons = []

    def start():
        daemons[:] = [Daemon(cluster, program) for program in DIRECTORIES]
        return daemons

    try:
        yield cluster, start
    finally:
        for daemon in daemons:
            daemon.kill()
        cluster.destroy()


@pytest.mark.full
def test_sigterm_stops_a_daemon_cleanly_at_any_moment_of_its_start(node1):
    _, start = node1
    for text, delay in MOMENTS:
        daemons = start()
        for daemon in daemons:
            daemon.wait_for(text)
            time.sleep(delay)
            daemon.stop()


@pytest.mark.full
def test_a_stopping_daemon_announces_that_it_leaves(node1):
    cluster, start = node1
    cluster.up("node2", "node3")
    for _ in range(3):
        daemons = start()
        for daemon in daemons:
            daemon.wait_for("metadata 2 at")  # by gossip: it is a member
        marks = {name: len(cluster.log(name)) for name in ("node2", "node3")}
        for daemon in daemons:
            daemon.stop()
        end = time.monotonic() + 20
        for name, mark in marks.items():
            for role in ("metadata", "chunk"):
                while not re.search(f"{role} 1 at .*-> left", cluster.log(name)[mark:]):
                    assert time.monotonic() < end, (role, cluster.log(name)[mark:])
                    time.sleep(0.02)
