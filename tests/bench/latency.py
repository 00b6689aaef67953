"""A network delay for all packets in the private network namespace of a benchmark.

Not every kernel has netem.  Instead, an iptables rule holds each arriving packet in a netfilter queue,
and a process releases it later.  That process sees only the numbers of the packets, so it copies no
data, and the programs keep their addresses.  Bandwidth is not limited.
"""

import contextlib
import multiprocessing
import os
import select
import socket
import statistics
import struct
import time
from collections import deque
from pathlib import Path

from systems import shell

NETLINK_NETFILTER, SO_RCVBUFFORCE, NLM_F_REQUEST, NF_ACCEPT = 12, 33, 1, 1
# From linux/netfilter/nfnetlink_queue.h:
MSG_PACKET, MSG_CONFIG, MSG_VERDICT_BATCH = 0x300, 0x302, 0x303
CFG_CMD, CFG_PARAMS, CFG_QUEUE_MAXLEN, CFG_MASK, CFG_FLAGS = range(1, 6)
CMD_BIND, COPY_META, F_GSO, VERDICT_HDR = 1, 1, 4, 2
PACKET = struct.Struct("=4xH18x4s")  # the type of the message, and the number of the packet

RULE = "INPUT -j NFQUEUE --queue-num 0"
BOOT_ID = "/proc/sys/kernel/random/boot_id"


def message(kind, attributes):
    """A netlink message for queue 0.  The lengths of the attributes must be multiples of four."""
    body = b"".join(struct.pack("=HH", 4 + len(v), key) + v for key, v in attributes.items())
    return struct.pack("=IHH12x", 20 + len(body), kind, NLM_F_REQUEST) + body


def open_queue():
    queue = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    queue.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
    settings = {
        CFG_CMD: struct.pack("!B3x", CMD_BIND),
        CFG_PARAMS: struct.pack("!4xB3x", COPY_META),
        CFG_QUEUE_MAXLEN: struct.pack("!I", 1 << 16),
        CFG_MASK: struct.pack("!I", F_GSO),
        CFG_FLAGS: struct.pack("!I", F_GSO),  # the kernel need not split large packets
    }
    queue.send(message(MSG_CONFIG, settings))
    return queue


def release_later(queue, delay):
    """Release each packet `delay.value` seconds after its arrival, until the parent has ended."""
    os.setsid()  # after Ctrl-C, the daemons need the network until they have stopped
    accept_up_to = message(MSG_VERDICT_BATCH, {VERDICT_HDR: struct.pack("!I4x", NF_ACCEPT)})[:-4]
    parent, held = multiprocessing.parent_process().sentinel, deque()
    while True:
        now, last = time.monotonic(), None
        while held and held[0][0] <= now:
            _, last = held.popleft()
        if last:
            queue.send(accept_up_to + last)
            continue
        ready, _, _ = select.select((queue, parent), (), (), held[0][0] - now if held else None)
        if parent in ready:
            return
        if ready:
            kind, number = PACKET.unpack_from(received := queue.recv(256))
            if kind != MSG_PACKET:
                raise RuntimeError(f"the netfilter queue reports an error: {received.hex()}")
            held.append((time.monotonic() + delay.value, number))


def measure_round_trip(count=200):
    """The median time for one byte to cross a local TCP connection and return, in milliseconds."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), timeout=5) as near,
        listener.accept()[0] as far,
    ):
        times = []
        for _ in range(count):
            start = time.monotonic()
            near.send(b"x")
            far.send(far.recv(1))
            near.recv(1)
            times.append(time.monotonic() - start)
    return 1000 * statistics.median(times)


@contextlib.contextmanager
def delayed_network(round_trip_ms):
    """Delay all IPv4 packets, and disable short-circuit reads.  Call `systems.isolate` first."""
    if os.path.samefile("/proc/self/ns/net", f"/proc/{os.getppid()}/ns/net"):
        raise RuntimeError("the delay needs a private network: call `systems.isolate` first")
    context = multiprocessing.get_context("fork")
    delay = context.RawValue("d", round_trip_ms / 2000)
    with contextlib.ExitStack() as stack:
        queue = stack.enter_context(open_queue())
        process = context.Process(target=release_later, args=(queue, delay))
        process.start()
        stack.callback(process.join)
        stack.callback(process.kill)
        # With a normal priority, the delay would grow with the load that a system causes.
        os.sched_setscheduler(process.pid, os.SCHED_FIFO, os.sched_param(1))
        shell(f"iptables -A {RULE}")
        stack.callback(shell, f"iptables -D {RULE}")
        # A dfs client without a boot ID takes no chunkserver for a local one.
        shell(f"mount --bind /dev/null {BOOT_ID}")
        stack.callback(shell, f"umount {BOOT_ID}")
        delay.value -= (measure_round_trip() - round_trip_ms) / 2000  # the time for the wake-ups
        yield
        dropped = Path("/proc/net/netfilter/nfnetlink_queue").read_text().split()[5:7]
        if dropped != ["0", "0"]:
            raise RuntimeError(f"the netfilter queue has dropped packets: {dropped}")
