"""Runs steps in a worker process, and cleans up after it.

The worker may block in the kernel or die of SIGBUS when a mount misbehaves.  The supervisor never
touches a mount, so it can always abort the mounts and end every process that the run has started.
"""

import contextlib
import ctypes
import faulthandler
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path
from typing import NamedTuple

from dfs.system.vfs.mountinfo import mounts
from tests.combined.actions import CLEANUPS, enabled
from tests.combined.features.volumes import final_check
from tests.combined.model import Model
from tests.combined.rig import CACHE_DIRECTORY, Rig
from tests.support.clusters.localcluster import LocalCluster
from tests.support.hosts.cachedisk import cache_disk
from tests.support.plugins import forkserver

STEP_TIMEOUT = 180  # seconds
PR_SET_CHILD_SUBREAPER = 36
MNT_FORCE, MNT_DETACH = 1, 2
LIBC = ctypes.CDLL(None)


class Failure(NamedTuple):
    done: int  # steps that had succeeded; all of them if the final check failed
    message: str
    details: str  # the traceback and the ends of the logs


class Supervisor:
    """A context manager.  It keeps its clusters until a run fails, and then starts new ones."""

    def __init__(self, parent_directory=None):
        self._parent = parent_directory
        self._directory = self._cluster = self._far_cluster = None
        LIBC.prctl(PR_SET_CHILD_SUBREAPER, 1)  # daemons and mounts remain our descendants

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._destroy()

    def run(self, features, steps):
        """Returns a `Failure`, or None."""
        if self._cluster is None:
            self._directory = Path(tempfile.mkdtemp(prefix="dfs-combined-", dir=self._parent))
            self._directory = self._directory.resolve()
            self._cluster = LocalCluster(self._directory).init().up()
        if self._far_cluster is None and {"mirrors", "sites"} & set(features):
            self._far_cluster = LocalCluster(self._directory / "far", nodes=1).init().up()
        scratch = self._directory / "seed"
        scratch.mkdir()
        ours, theirs = multiprocessing.Pipe(duplex=False)
        sys.stdout.flush()
        with ours, cache_disk(scratch / CACHE_DIRECTORY):
            if (worker := os.fork()) == 0:
                try:
                    _work(self._cluster, self._far_cluster, scratch, features, steps, theirs)
                finally:
                    os._exit(0)
            theirs.close()
            failure = _watch(worker, ours)
        if failure:
            logs = self._cluster.logs(8)
            if self._far_cluster:
                logs += f"== the second cluster\n{self._far_cluster.logs(8)}"
            self._destroy()
            return failure._replace(details=failure.details + logs)
        os.kill(worker, signal.SIGKILL)
        os.waitpid(worker, 0)
        _reap()
        shutil.rmtree(scratch)
        return None

    def _destroy(self):
        if self._directory is None:
            return
        forkserver.stop()
        end = time.monotonic() + STEP_TIMEOUT
        while True:  # a dying process may have started another one, or a mount
            children = _children()
            for pid in children:
                os.kill(pid, signal.SIGKILL)
            for mount in mounts():
                if Path(mount.point).is_relative_to(self._directory):
                    LIBC.umount2(os.fsencode(mount.point), MNT_FORCE | MNT_DETACH)
            if not children:
                break
            assert time.monotonic() < end, f"processes {children} do not end"
            time.sleep(0.05)
            _reap()
        shutil.rmtree(self._directory)
        self._directory = self._cluster = self._far_cluster = None


def _children():
    return [int(pid) for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()]


def _reap():
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _watch(worker, pipe):
    """The worker sends the number of steps done after each step, and finally its result."""
    done = 0
    while pipe.poll(STEP_TIMEOUT):
        try:
            report = pipe.recv()
        except EOFError:
            status = os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1])
            return Failure(done, f"the worker died with status {status}", "")
        if not isinstance(report, int):
            return report
        done = report
    place = Path(f"/proc/{worker}/wchan").read_text()
    os.kill(worker, signal.SIGUSR1)  # it prints its stack, unless it is blocked in the kernel
    return Failure(done, f"no progress for {STEP_TIMEOUT} s; the worker waits in {place}", "")


def _work(cluster, far_cluster, directory, features, steps, pipe):
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR1)
    os.umask(0)
    model, done = Model(features), 0
    try:
        rig = Rig(cluster, far_cluster, directory, model)
        for step in steps:
            step.perform(rig, model)
            step.update(model)
            step.verify(rig, model)
            done += 1
            pipe.send(done)
        for cleanup in enabled(CLEANUPS, model):
            cleanup(rig, model)
        final_check(rig, model)
    except Exception as e:
        pipe.send(Failure(done, f"{type(e).__name__}: {e}", traceback.format_exc()))
    else:
        pipe.send(None)
