"""A mount service as a process of its own, and the mounts that it has made."""

import contextlib
import itertools
import os
import signal
import subprocess
import sys
from pathlib import Path

import trio

from dfs.errors import Unreachable
from dfs.mounts.serving import serving
from dfs.mountservice.client import MountService
from dfs.mountservice.http_client import request_json
from tests.support.clusters.localcluster import wait_gone
from tests.support.hosts.dockerengine import PLUGINS
from tests.support.waiting import wait_until

_numbers = itertools.count()


class Service:
    """`dfs mount-service` with everything that it keeps below one directory."""

    def __init__(self, base, cluster):
        self.base = Path(base)
        self.socket = self.base / "mounts.sock"
        self.name = f"dfs-{os.getpid()}-{next(_numbers)}"  # Other plugins may exist.
        self.plugin = PLUGINS / f"{self.name}.sock"
        self.state = self.base / "state"
        self.secrets = self.base / "secrets"
        self.cluster = cluster
        self.client = MountService(self.socket)
        self.process = None

    def start(self, *options, prefix=(), tree=None):
        """`tree` is the checkout of another release."""
        where = ["--socket", self.socket, "--socket", self.plugin, *self.places(), *options]
        with (self.base / "service.log").open("ab") as log:
            self.process = subprocess.Popen(
                [*prefix, sys.executable, "-m", "dfs.cli.main", "mount-service", *map(str, where)],
                env=self.cluster.env | ({"PYTHONPATH": str(tree)} if tree else {}),
                cwd=tree,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        wait_until(self.answers, 60, self.log)
        return self

    def places(self):
        return ["--state", self.state, "--secrets", self.secrets]

    def log(self):
        return (self.base / "service.log").read_text()

    def answers(self):
        assert self.process.poll() is None, self.log()
        with contextlib.suppress(Unreachable):
            trio.run(self.client.mounts)
            return True
        return False

    def end(self, sig=signal.SIGKILL):
        self.process.send_signal(sig)
        return self.process.wait(20)

    def ask(self, method, *args, **kw):
        """Call a method of the client."""

        async def call():
            return await getattr(self.client, method)(*args, **kw)

        return trio.run(call)

    def holder(self, target):
        (pid,) = serving(Path(target))
        return pid

    def call(self, name, **value):
        """Call the plugin as Docker's engine does."""
        status, answer = trio.run(request_json, self.plugin, "POST", name, value)
        assert status == 200, answer
        return answer

    def close(self):
        if self.process is None:
            return
        self.plugin.unlink(missing_ok=True)
        with contextlib.suppress(Exception):
            self.end()
        for file in (self.state / "run").glob("mount*.pid"):
            pid = int(file.read_text())
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            wait_gone(pid)
        for line in Path("/proc/self/mountinfo").read_text().splitlines():
            point = line.split()[4]
            if point.startswith(f"{self.base}/"):
                subprocess.run(["umount", "-l", point], check=False)
