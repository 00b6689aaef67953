"""A network with latency: one process delays and forwards the packets between machines.

    python tests/support/hosts/wire.py SECONDS NAMESPACE=ADDRESS ...                                               needs root

Each namespace gets a TUN device with its address; what one machine sends to another arrives that much later.  (netem
would do it, but not every kernel has it.)
"""

import ctypes
import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from contextlib import suppress

from tests.support.clusters.netcluster import Network, entered, run

TUNSETIFF, TUN, PLAIN = 0x400454CA, 0x0001, 0x1000  # linux/if_tun.h
PR_SET_TIMERSLACK = 29
PACKET = 65536
MANY = 64  # packets read from one machine before the next is served


class Distant(Network):
    """Machines that are `delay` seconds apart."""

    def __init__(self, names, delay):
        super().__init__(names)
        self.delay = delay
        self.process = None

    def make(self):
        for name in self.addresses:
            run("ip", "netns", "add", self.netns(name))
        ends = [f"{self.netns(name)}={address}" for name, address in self.addresses.items()]
        self.process = subprocess.Popen(
            [sys.executable, __file__, str(self.delay), *ends], stdout=subprocess.PIPE, text=True
        )
        assert self.process.stdout.readline() == "ready\n", "no TUN devices: this needs root"

    def remove(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process.stdout.close()
        super().remove()


def device(netns, address):
    """The other end of a new network device of a namespace."""
    with entered(netns):
        end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", b"eth0", TUN | PLAIN))
        run("ip", "address", "add", f"{address}/24", "dev", "eth0")
        run("ip", "link", "set", "eth0", "up", "mtu", "9000", "txqueuelen", "5000")
        run("ip", "link", "set", "lo", "up")
    return end


def carry(delay, ends):
    """Pass packets on, each `delay` seconds after it came; `ends`: address -> device."""
    devices = {bytes(map(int, address.split("."))): end for address, end in ends.items()}
    waiting = deque()  # (when, to which device, packet)
    ctypes.CDLL(None).prctl(PR_SET_TIMERSLACK, 1000)  # ns; sleeps end up to 50 us late otherwise
    while True:
        left = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        for end in select.select(devices.values(), (), (), left)[0]:
            with suppress(BlockingIOError):
                for _ in range(MANY):
                    packet = os.read(end, PACKET)
                    to = devices.get(packet[16:20])
                    if packet[0] >> 4 == 4 and to is not None:
                        waiting.append((time.monotonic() + delay, to, packet))
        while waiting and waiting[0][0] <= time.monotonic():
            _, to, packet = waiting.popleft()
            with suppress(OSError):  # packets to a full or removed device are lost
                os.write(to, packet)


if __name__ == "__main__":
    held, *given = sys.argv[1:]
    made = {
        address: device(netns, address)
        for netns, _, address in (end.partition("=") for end in given)
    }
    print("ready", flush=True)
    carry(float(held), made)
