"""Measures the CPU time of tests, including the daemons that they start.

`pytest --cpu-times FILE` appends a line for each test, and one for the import of each test file: CPU
seconds, elapsed seconds and the ID.  A shared fixture is charged to the first test that uses it.
"""

import contextlib
import itertools
import os
import time
from pathlib import Path

import pytest

_numbers = itertools.count()


def own_cgroup():
    """The directory of this process in the cgroup v2 hierarchy."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    roots = [fields[1] for fields in mounts if fields[2] == "cgroup2"]
    if not roots:
        raise pytest.UsageError("measuring CPU time needs cgroup v2, which is not mounted here")
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    return Path(roots[0] + next(line[3:] for line in lines if line.startswith("0::")))


class CpuMeter:
    """A cgroup that counts the CPU time of its processes.  It needs root and cgroup v2.

    Daemons detach from their parent, so `getrusage` would not count them.
    """

    def __init__(self):
        self._cgroup = own_cgroup() / f"dfs-tests-{os.getpid()}-{next(_numbers)}"
        self._members = self._cgroup / "cgroup.procs"
        try:
            self._cgroup.mkdir()
        except OSError as error:
            raise pytest.UsageError(f"measuring CPU time needs a new cgroup: {error}") from error

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def add(self, pid):
        self._members.write_text(str(pid))

    def wrap(self, command):
        """A command that joins the cgroup and then becomes `command`."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self._members), *command]

    def seconds(self):
        lines = (self._cgroup / "cpu.stat").read_text().splitlines()
        return int(dict(map(str.split, lines))["usage_usec"]) / 1e6

    def close(self):
        """Remove the cgroup.  Its remaining processes move to the parent."""
        _dissolve(self._cgroup)


def _dissolve(cgroup):
    for child in filter(Path.is_dir, cgroup.iterdir()):  # A killed pytest leaves its own behind.
        _dissolve(child)
    # A process that is exiting cannot move, and keeps the cgroup busy until it is gone.
    deadline = time.monotonic() + 60
    while (pids := (cgroup / "cgroup.procs").read_text().split()) and time.monotonic() < deadline:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):  # It has ended meanwhile.
                (cgroup.parent / "cgroup.procs").write_text(pid)
        time.sleep(0.01)
    cgroup.rmdir()


class CpuTimes:
    """The pytest plugin."""

    def __init__(self, report):
        self._report = Path(report).resolve()
        self._report.touch()
        self._meter = CpuMeter()
        self._meter.add(os.getpid())

    @contextlib.contextmanager
    def _charged_to(self, name):
        cpu = self._meter.seconds()
        start = time.monotonic()
        yield
        line = f"{self._meter.seconds() - cpu:.3f}\t{time.monotonic() - start:.3f}\t{name}\n"
        with self._report.open("a") as file:
            file.write(line)

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector):
        if not isinstance(collector, pytest.Module):
            return (yield)
        with self._charged_to(collector.nodeid):
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        with self._charged_to(item.nodeid):
            return (yield)

    def pytest_unconfigure(self):
        self._meter.close()
