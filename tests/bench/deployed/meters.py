"""What the processes and disks of a deployed dfs have used."""

import contextlib
import http.client
import os
import re
from collections import Counter
from pathlib import Path

from deployed.system import CLIENT
from sharing import cpu_seconds

MIB = 1 << 20
SAMPLE = re.compile(r"^dfs_(\w+)\S* (\S+)$", re.MULTILINE)


def server_pids(system):
    return [pid for machine in system.servers for pid in machine.pids()]


def metrics(system, number=0):
    """The metrics of one node, which has a replica of everything, summed over their labels."""
    found = Counter()
    machine = system.servers[number]
    for log in (system.cluster.dir / "log").glob(f"{machine.name}-*.log"):
        address = re.findall(r"metrics at http://(\S+)/", log.read_text())[-1]
        with machine.entered(), contextlib.closing(http.client.HTTPConnection(address)) as link:
            link.request("GET", "/metrics")
            for name, value in SAMPLE.findall(link.getresponse().read().decode()):
                found[name] += float(value)
    return found


def costs(system):
    """The totals that grow with each operation."""
    client = system.rig[CLIENT]
    traffic = client.traffic()
    return Counter(
        {
            "Mount, ms": 1000 * cpu_seconds(client.pids()),
            "Servers, ms": 1000 * cpu_seconds(server_pids(system)),
            "Sent, KiB": traffic.sent / 1024,
            "Received, KiB": traffic.received / 1024,
            "Tree nodes, KiB": metrics(system)["lsm_user_bytes_total"] / 1024,
        }
    )


def costs_since(before, system, operations):
    """The cost of each operation since an earlier result of `costs`."""
    return {name: (total - before[name]) / operations for name, total in costs(system).items()}


def levels(system):
    """The amounts that must level off."""
    mount = _held_by(system.rig[CLIENT].pids())
    servers = _held_by(server_pids(system))
    nodes = [metrics(system, number) for number in range(len(system.servers))]
    node = nodes[0]
    return {
        "Mount, MiB": mount["memory"] / MIB,
        "Servers, MiB": servers["memory"] / MIB,
        "Descriptors": mount["descriptors"] + servers["descriptors"],
        "Metadata, MiB": (node["lsm_bytes"] + node["lsm_memtable_bytes"]) / MIB,
        "Chunks, MiB": node["chunks_bytes"] / MIB,
        "Garbage, MiB": sum(each["gc_garbage_bytes"] for each in nodes) / MIB,
    }


def _held_by(pids):
    """The descriptors and the memory, without mapped files, of these processes."""
    held = Counter()
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # Workers come and go.
            pages = Path(f"/proc/{pid}/smaps_rollup").read_text()
            held["memory"] += 1024 * sum(map(int, re.findall(r"Pss_(?:Anon|Shmem): +(\d+)", pages)))
            held["descriptors"] += len(os.listdir(f"/proc/{pid}/fd"))
    return held


class Table:
    """Prints Markdown rows as they are measured.  The first row names the columns."""

    def __init__(self, first_column):
        self._first_column = first_column
        self.rows = []

    def add(self, label, row):
        if not self.rows:
            print("|", " | ".join([self._first_column, *row]), "|")
            print("|---" * (1 + len(row)) + "|")
        self.rows.append(row)
        cells = (f"{value:,.0f}" if value >= 100 else f"{value:.2f}" for value in row.values())
        print(f"| {label} |", " | ".join(cells), "|", flush=True)
