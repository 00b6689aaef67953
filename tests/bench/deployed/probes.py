"""Observes whether a deployed system replicates, syncs and encrypts, at its disks and its links."""

import contextlib
import os
import socket
from pathlib import Path
from random import Random
from typing import NamedTuple

from deployed.system import POD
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


@contextlib.contextmanager
def tapping(machine):
    """A socket that receives the packets on a machine's link."""
    with machine.entered():
        tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    with tap:
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 * MIB)
        tap.bind(("eth0", ETH_P_ALL))
        yield tap


def captured(tap):
    packets = bytearray()
    while True:
        try:
            packets += tap.recv(MIB, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return packets


def encrypts(system, path):
    """Write a file, and return `is_encrypted` for the servers' links.

    They carry both the client's writes and the replication between the servers.
    """
    data = Random(3).randbytes(256 << 10)
    with contextlib.ExitStack() as stack:
        taps = [stack.enter_context(tapping(machine)) for machine in system.servers]
        put(path, data, sync=True)
        return is_encrypted(data, b"".join(map(captured, taps)))


def check_encryption(client, setup):
    """Raise RuntimeError if a system that is set up to encrypt was not seen to do so."""
    if client.system.encrypts and not setup["encrypts"]:
        seen = "too few bytes to tell" if setup["encrypts"] is None else "a file in the clear"
        raise RuntimeError(f"{client.name} should encrypt, but its links carried {seen}")


def observe(client, mount):
    """Return the `setup` of a client's rows (see `results.py`)."""
    directory = mount / f"probes-{client.name}"
    directory.mkdir()
    return {
        "description": client.system.describe(),
        "on_node": client.machine in client.system.servers,
        "in_pod": client.machine.name == POD,
        "copies": count_copies(client.system, directory / "copies"),
        "flushes_by_disk": flushes_by_disk(client.system, directory / "flushes"),
        "encrypts": encrypts(client.system, directory / "packets"),
    }
