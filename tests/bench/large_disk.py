"""Starts a real chunkserver on a large disk, with the limits and probes of its unit and its pod.

    python -m tests.bench.large_disk [CHUNKS]

The store is that of `chunk_index.py`, with chunks in all partitions. Its files have holes in place
of data, so the run ends before the scrubber begins.
"""

import argparse
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from itertools import pairwise
from pathlib import Path

from tests.bench.chunk_index import fill
from tests.support.clusters.localcluster import LocalCluster, free_ports

LIMITS = ("prlimit", "--nofile=20000", f"--data={2 << 30}")  # of the unit, and of the pod
UNIT = {
    "MALLOC_ARENA_MAX": "2",
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
    "WATCHDOG_USEC": "120000000",
}
SERVE = 40  # seconds, which include a pass of catch-up and one of compaction


def get(port, path):
    with closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        connection.request("GET", path)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()


def usage(proc):
    ticks = sum(map(int, (proc / "stat").read_text().split()[13:15]))
    peak = int(re.search(r"VmHWM:\s*(\d+)", (proc / "status").read_text())[1]) >> 10
    return f"{ticks / os.sysconf('SC_CLK_TCK'):.1f} CPU s, peak {peak} MiB"


def watch(daemon, port, systemd):
    proc, began = Path(f"/proc/{daemon.pid}"), time.monotonic()
    end, files, probes, alive = float("inf"), 0, [], []
    while (now := time.monotonic()) < end:
        assert daemon.poll() is None, "the chunkserver has exited"
        files = max(files, len(os.listdir(proc / "fd")))
        with suppress(ConnectionRefusedError):  # the port is not open yet
            assert get(port, "/metrics")[0] == 200
            probes.append((now - began, time.monotonic() - now))
        with suppress(BlockingIOError):
            while message := systemd.recv(4096, socket.MSG_DONTWAIT):
                if b"WATCHDOG=1" in message:
                    alive.append(now)
                if b"READY=1" in message:
                    print(f"serves after {now - began:.0f} s: {usage(proc)}", flush=True)
                    end = now + SERVE
        time.sleep(0.5)
    print(f"{SERVE} s later: {usage(proc)}, at most {files} open files")
    print(f"/metrics: first after {probes[0][0]:.1f} s, slowest {max(t for _, t in probes):.2f} s")
    print(f"watchdog: longest gap {max(b - a for a, b in pairwise(alive)):.1f} s")
    print("/healthz:", *get(port, "/healthz"))
    print(*re.findall(r"^dfs\w*(?:chunks|segments)\b.*", get(port, "/metrics")[1], re.MULTILINE))


def run(folder, chunks):
    data = LocalCluster(folder, nodes=1).init().dir / "node1/chunks"
    fill(data, chunks, fragments=False, disks=1)
    port, notify = free_ports(3) + 2, str(folder / "notify")  # The node may have the first two.
    command = [*LIMITS, sys.executable, "-m", "dfs.launch", "-m", "chunkserver", f"--data={data}"]
    command += [f"--map={data.parents[1]}/map", f"--metrics=127.0.0.1:{port}"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(notify)
        with subprocess.Popen(command, env=os.environ | UNIT | {"NOTIFY_SOCKET": notify}) as daemon:
            try:
                watch(daemon, port, systemd)
            finally:
                stopped = time.monotonic()
                daemon.terminate()
    print(f"stops in {time.monotonic() - stopped:.1f} s with status {daemon.returncode}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("chunks", type=int, nargs="?", default=(20 << 40) // (4 << 20))
    with tempfile.TemporaryDirectory() as name:
        run(Path(name), parser.parse_args().chunks)
