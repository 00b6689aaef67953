"""The CPU time and peak memory of all processes that descend from this one."""

import contextlib
import ctypes
import os
import re
import threading
import time
from collections import Counter, defaultdict
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
TICKS = os.sysconf("SC_CLK_TCK")
INTERVAL = 1.0  # seconds between readings of the kernel's high-water marks


def adopt_orphans():
    """Become the parent of detached daemons. They are never reaped, so their CPU time stays."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")


def descendants():
    """Yield (pid, parent, CPU seconds with those of its reaped children), parents first."""
    children = defaultdict(list)
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
                fields = file.read(1024).rpartition(b")")[2].split(None, 15)
            children[int(fields[1])].append((int(pid), fields[11:15]))
    parents = [os.getpid()]
    for parent in parents:
        for pid, ticks in children[parent]:
            parents.append(pid)
            yield pid, parent, sum(map(int, ticks)) / TICKS


class Meter:
    """Measures a `with` block. `cpu` has seconds and `peaks` has MiB, by the name of a process.

    The CPU time of a daemon includes its workers. That of "command" includes the calling thread.
    """

    def __init__(self):
        self.cpu, self.peaks, self.seconds = Counter(), Counter(), 0.0
        self._names = {}
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._watch)

    def __enter__(self):
        for pid, _, _ in descendants():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the high-water mark
        self._began, self._before = time.monotonic(), self._sample()
        self._thread.start()
        return self

    def __exit__(self, *_error):
        self._done.set()
        self._thread.join()
        self.cpu = self._sample()
        self.cpu.subtract(self._before)
        self.seconds = time.monotonic() - self._began

    def note_peak(self, name, kib):
        self.peaks[name] = max(self.peaks[name], kib >> 10)

    def _watch(self):
        while not self._done.wait(INTERVAL):
            self._sample()

    def _sample(self):
        times = os.times()
        cpu = Counter(command=times.children_user + times.children_system + time.thread_time())
        for pid, parent, seconds in descendants():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if peak := re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()):
                    self._names[pid] = self._name(pid, parent)
                    self.note_peak(self._names[pid], int(peak[1]))
            cpu[self._names.get(pid, "command").removesuffix(" worker")] += seconds
        return cpu

    def _name(self, pid, parent):
        if (above := self._names.get(parent, "command")) != "command":
            return above.removesuffix(" worker") + " worker"
        if not (words := Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")):
            raise ProcessLookupError  # it has just ended
        if daemon := re.search(r"-m (metadata|chunkserver) --data .*?/(node\d+)/", words):
            return f"{daemon[2]} {daemon[1]}"
        return "mount" if "-m fuse" in words else "command"
