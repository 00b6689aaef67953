"""Containers of the mount service on one node, and a load for their takeovers."""

import contextlib
import fcntl
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dfs.errors import RemoteProtocolError
from dfs.mounts.serving import serving
from dfs.mountservice.client import MountRequest
from dfs.system.forks import is_descendant
from tests.support.services.mountservice import Service
from tests.support.waiting import wait_until

TIMEOUT = 180  # seconds


class Container(Service):
    """A `--container` process.  Those with the same `base` are on the same node."""

    def begin(self, *options, tree=None):
        self.ready = self.base / f"ready-{id(self)}"
        return self.start("--container", "--ready-file", self.ready, *options, tree=tree)

    def answers(self):
        with contextlib.suppress(RemoteProtocolError):  # the older service stopped just then
            return super().answers()

    def wait_ready(self):
        wait_until(self.ready.exists, TIMEOUT, self.log)
        return self

    def serves(self, target):
        return [is_descendant(pid, self.process.pid) for pid in serving(target)] == [True]

    def end(self, sig=signal.SIGTERM):
        self.process.send_signal(sig)
        return self.process.wait(TIMEOUT)

    def mount(self, name, **how):
        self.cluster.dfs("volume", "create", name)
        self.ask("attach", MountRequest(name, str(self.base / name), **how), wait=TIMEOUT)
        return self.base / name


@pytest.fixture
def container(shared_cluster, tmp_path_factory):
    base, made = tmp_path_factory.mktemp("node"), []

    def make():
        made.append(Container(base, shared_cluster))
        return made[-1]

    yield make
    for one in made:
        one.end()
    for one in made:
        one.close()


@contextlib.contextmanager
def in_use(target):
    """Append and rename all the time, with a lock and a deleted file held."""
    stop = threading.Event()

    def work():
        count = 0
        while not stop.wait(0.01):
            log.write(b"%8d" % count)
            (target / f"name{count}").rename(target / f"name{count + 1}")
            count += 1
        return count

    (target / "name0").touch()
    with (
        open(target / "log", "ab", buffering=0) as log,
        open(target / "deleted", "w+b", buffering=0) as deleted,
        ThreadPoolExecutor() as pool,
    ):
        fcntl.flock(log, fcntl.LOCK_EX)
        deleted.write(b"still here")
        (target / "deleted").unlink()
        worker = pool.submit(work)
        try:
            yield
        finally:
            stop.set()
        count = worker.result()
        os.fsync(log.fileno())
        assert os.pread(deleted.fileno(), 99, 0) == b"still here"
        with open(target / "log", "rb") as other:
            os.posix_fadvise(other.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert other.read() == b"".join(b"%8d" % n for n in range(count))
            with pytest.raises(BlockingIOError):
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
