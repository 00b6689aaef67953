"""Recognizes what a process creates at its first use and then keeps, up to a fixed limit.

A rare event, such as two jobs at the same time, can fill such a pool late in a run. Two of these
steps would look like a leak. Everything beyond a pool's limit still counts.
"""

import contextlib
import os
import re
from collections import Counter
from pathlib import Path
from typing import get_args

from dfs.rpc.flow.traffic_class import TrafficClass
from dfs.wire.catalogue import DECLARATIONS

JOB_PROCESSES = 4  # of a metadata node: two for any job, one for the sums, and one for the GC
LINKS = 2 * len(get_args(TrafficClass))  # between two processes, each of which can connect
DATA_FILES = (".seg", ".sst")
DESCRIPTORS_PER_FILE = 2  # with and without O_DIRECT
ESTABLISHED = "01"  # in /proc/net/tcp
METHOD_LABEL = re.compile(r'method="([^"]*)"')


def open_files(pid):
    """What each descriptor of a process refers to."""
    targets = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # The process has ended.
        for fd in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(FileNotFoundError):  # It has just closed this one.
                targets.append(os.readlink(f"/proc/{pid}/fd/{fd}"))
    return targets


def pooled_links(pids):
    """The sockets of the first `LINKS` established connections between any two of `pids`."""
    owners = {target: pid for pid in pids for target in open_files(pid)}
    sockets = {}
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        _, local, remote, state, _, _, _, _, _, inode, *_ = line.split()
        if state == ESTABLISHED:
            sockets[local, remote] = f"socket:[{inode}]"
    links, pooled = Counter(), set()
    for (local, remote), socket in sockets.items():
        pair = owners.get(socket), owners.get(sockets.get((remote, local)))
        links[pair] += 1
        if None not in pair and links[pair] <= LINKS:
            pooled.add(socket)
    return pooled


def unpooled_descriptors(pid, links, children):
    """Count the descriptors, without `links` and those that belong to something that is counted.

    Those are the channels to `children`, the statistics of threads, and undeleted data files.
    """
    of_children = {target for child in children for target in open_files(child)}
    count = 0
    for target, copies in Counter(open_files(pid)).items():
        is_of_thread = target.endswith("/schedstat") and Path(target).exists()
        is_to_child = target.startswith("pipe:") and target in of_children
        if target in links or is_of_thread or is_to_child:
            count += copies - 1
        elif target.startswith("/memfd:job-urgency"):  # All of these files have the same name.
            count += max(0, copies - len(children))
        elif target.endswith(DATA_FILES):
            count += max(0, copies - DESCRIPTORS_PER_FILE)
        else:
            count += copies
    return count


def metric_series(page):
    """Count the series of a page. Those that differ only in a declared RPC method count once."""

    def generalized(label):
        return 'method="*"' if label[1] in DECLARATIONS else label[0]

    samples = (line for line in page.splitlines() if not line.startswith("#"))
    return len({METHOD_LABEL.sub(generalized, line.rpartition(" ")[0]) for line in samples})
