"""Measures the processes and directories of the soak test."""

import contextlib
import json
import os
import signal
from collections import Counter
from pathlib import Path

from dfs.daemon.job_pool import LARGE
from dfs.metadata.journal.log import SEGMENT_BYTES
from tests.soak.levels import Reading
from tests.soak.pools import unpooled_descriptors
from tests.support.plugins.watchdog import family
from tests.support.waiting import wait_until

GONE = (FileNotFoundError, ProcessLookupError)


def read_process(name, pid, *, links=(), jobs=0):
    """The readings of a process that must be alive, and those of each of its descendants.

    `links` are the result of `pools.pooled_links`. The process may keep up to `jobs` children.
    Their memory counts only above the size at which the pool replaces them.
    """
    _, *children = family(pid)
    found = _read_one(name, pid, links)
    found[name, "children"] = Reading(len(children), len(children), jobs)
    for child in children:
        with contextlib.suppress(*GONE):  # Worker processes come and go.
            found |= _read_one(f"{name}/{child}", child, links, LARGE if jobs else 0)
    return found


def _read_one(name, pid, links, budget=0):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    status = {key: value.split() for key, _, value in (line.partition(":") for line in lines)}
    if "RssAnon" not in status:
        raise ProcessLookupError(f"{name} has exited")
    # Pages of mapped files are left out, because they follow the machine's memory pressure.
    memory = sum(int(status[key][0]) << 10 for key in ("RssAnon", "RssShmem", "VmSwap"))
    _, *children = family(pid)
    return {
        (name, "memory"): Reading(memory, memory, budget),
        (name, "descriptors"): Reading(unpooled_descriptors(pid, links, children)),
        (name, "threads"): Reading(int(status["Threads"][0])),
    }


def read_directory(name, top, kept_logs=0):
    """The files and allocated bytes, without the journal segment that a metadata node is filling."""
    sizes, files = Counter(), Counter()
    for directory, _, names in os.walk(top):
        for file in names:
            with contextlib.suppress(FileNotFoundError):  # A compaction has just removed it.
                path = Path(directory, file)
                kind = "journal" if path.parent.name == "journals" else path.suffix
                sizes[kind] += path.lstat().st_blocks * 512
                files[kind] += 1
    filling = min(sizes["journal"], SEGMENT_BYTES)
    return {
        (name, "disk"): Reading(sizes.total() - filling),
        (name, "files"): Reading(files.total(), files[".log"], kept_logs),
    }


def cpu_seconds(roots):
    """The CPU time of these processes and their descendants, including the reaped ones."""
    ticks = 0
    for pid in {pid for root in roots for pid in family(root)}:
        with contextlib.suppress(*GONE):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def request_census(pid, directory):
    """The census of a process that has loaded `probe/sitecustomize.py`."""
    file = directory / str(pid)
    file.unlink(missing_ok=True)
    os.kill(pid, signal.SIGURG)
    wait_until(file.exists, 120, f"process {pid} writes its census")
    return Counter(json.loads(file.read_text()))
