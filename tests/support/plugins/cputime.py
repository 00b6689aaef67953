"""A pytest plugin that records the CPU time of each test, including the daemons that it starts.

`pytest --cpu-times FILE` appends one line per test: CPU seconds, elapsed seconds and the test's ID.
Daemons detach from their parent, so `getrusage` does not count them.  The plugin therefore moves
pytest into a cgroup of its own, which needs root and cgroup v2.  A shared fixture is charged to the
first test that uses it.
"""

import os
import time
from pathlib import Path

import pytest


def own_cgroup():
    """The directory of this process in the cgroup v2 hierarchy."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    roots = [fields[1] for fields in mounts if fields[2] == "cgroup2"]
    if not roots:
        raise pytest.UsageError("--cpu-times needs cgroup v2, which is not mounted here")
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    return Path(roots[0] + next(line[3:] for line in lines if line.startswith("0::")))


class CpuTimes:
    def __init__(self, report):
        self.report = Path(report).resolve()
        self.cgroup = own_cgroup() / f"dfs-tests-{os.getpid()}"
        try:
            self.cgroup.mkdir()
        except OSError as error:
            raise pytest.UsageError(f"--cpu-times cannot create a cgroup: {error}") from error
        (self.cgroup / "cgroup.procs").write_text(str(os.getpid()))

    def seconds(self):
        fields = dict(line.split() for line in (self.cgroup / "cpu.stat").read_text().splitlines())
        return int(fields["usage_usec"]) / 1e6

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        cpu, start = self.seconds(), time.monotonic()
        result = yield
        line = f"{self.seconds() - cpu:.2f}\t{time.monotonic() - start:.2f}\t{item.nodeid}\n"
        with self.report.open("a") as file:
            file.write(line)
        return result

    def pytest_unconfigure(self):
        for pid in (self.cgroup / "cgroup.procs").read_text().split():
            (self.cgroup.parent / "cgroup.procs").write_text(pid)
        self.cgroup.rmdir()
