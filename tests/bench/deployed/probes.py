"""Observes whether a deployed system replicates, syncs and encrypts, at its disks and its link."""

import os
import socket
from pathlib import Path
from random import Random
from typing import NamedTuple

from workload import MIB, put

ETH_P_ALL = 3
SO_RCVBUFFORCE = 33
SYNCS = 50


class DeviceCounters(NamedTuple):
    written_bytes: int
    flushes: int


def read_counters(device):
    fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return DeviceCounters(written_bytes=512 * int(fields[6]), flushes=int(fields[15]))


def count_copies(system, path):
    """The number of disks that receive all of an incompressible file."""
    data = Random(1).randbytes(16 * MIB)
    before = {device: read_counters(device).written_bytes for device in system.data_devices()}
    put(path, data, sync=True)
    system.settle()
    return sum(read_counters(each).written_bytes - before[each] >= len(data) for each in before)


def flushes_by_disk(system, path):
    """How often each disk flushes its cache for one synced append."""
    random = Random(2)
    with open(path, "wb", buffering=0) as file:
        before = {device: read_counters(device).flushes for device in system.data_devices()}
        for _ in range(SYNCS):
            file.write(random.randbytes(4096))
            os.fsync(file)
        return [(read_counters(each).flushes - before[each]) / SYNCS for each in before]


def is_encrypted(data, packets):
    """Whether the packets hide incompressible data, or None if they are too few to carry it."""
    if len(packets) < len(data):
        return None
    return not any(data[start : start + 32] in packets for start in range(0, len(data), 4096))


def encrypts(machine, path):
    """Capture a machine's link while it writes a file, and return `is_encrypted`."""
    data = Random(3).randbytes(256 << 10)
    with machine.entered(), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as tap:
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 * MIB)
        tap.bind(("eth0", ETH_P_ALL))
        put(path, data, sync=True)
        packets = bytearray()
        while True:
            try:
                packets += tap.recv(MIB, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return is_encrypted(data, packets)


def observe(client, mount):
    """Return the `setup` of a client's rows (see `results.py`)."""
    directory = mount / f"probes-{client.name}"
    directory.mkdir()
    return {
        "description": client.system.describe(),
        "on_node": client.machine in client.system.servers,
        "copies": count_copies(client.system, directory / "copies"),
        "flushes_by_disk": flushes_by_disk(client.system, directory / "flushes"),
        "encrypts": encrypts(client.machine, directory / "packets"),
    }
