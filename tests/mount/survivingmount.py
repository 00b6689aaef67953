"""Mounts that outlive the processes that serve them."""

import os
import signal

from dfs.mounts.serving import servers_of
from tests.support.clusters.localcluster import wait_gone


class Mount:
    """A mount with a supervisor."""

    def __init__(self, sides, volume, *options):
        self.where = sides.mount(volume, "--survive", *options)
        run = sides.cluster.dir / "run"
        self.log = sides.cluster.dir / "log" / f"mount-{volume}.log"
        self.supervisor = int((run / f"mount-{volume}.pid").read_text())

    @classmethod
    def at(cls, sides, source, directory):
        """A mount of a volume or folder that exists, inside `directory`; the caller unmounts it."""
        self = cls.__new__(cls)
        self.where, pid_file = directory / "mount", directory / "mount.pid"
        self.where.mkdir()
        sides.cluster.dfs("mount", source, self.where, "--survive", "--pid-file", pid_file)
        self.supervisor = int(pid_file.read_text())
        return self

    def server(self):
        """Wait for a serving process, and return its ID."""
        os.statvfs(self.where)
        return servers_of(self.supervisor)[-1]

    def kill(self):
        server = self.server()
        os.kill(server, signal.SIGKILL)
        wait_gone(server)
