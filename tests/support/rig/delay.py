"""A program that delays the packets of a netfilter queue: `delay.py QUEUE SECONDS`.

Not every kernel has netem. Instead, an iptables rule holds each packet in a queue, and this program
releases it later. The program sees only the numbers of the packets, so it copies no data. It ends
when its standard input is closed.
"""

import os
import select
import socket
import struct
import sys
import time
from collections import deque
from typing import NamedTuple

NETLINK_NETFILTER = 12
SO_RCVBUFFORCE = 33
NLM_F_REQUEST = 1
NF_ACCEPT = 1
# From linux/netfilter/nfnetlink_queue.h:
MSG_PACKET, MSG_CONFIG, MSG_VERDICT_BATCH = 0x300, 0x302, 0x303
CFG_CMD, CFG_PARAMS, CFG_QUEUE_MAXLEN, CFG_MASK, CFG_FLAGS = range(1, 6)
CMD_BIND, COPY_META, F_GSO, VERDICT_HDR = 1, 1, 4, 2
PACKET = struct.Struct("=4xH18x4s")  # the type of the message, and the number of the packet


class HeldPacket(NamedTuple):
    due: float
    number: bytes


def message(queue, kind, attributes):
    """A netlink message for a queue. The lengths of the attributes must be multiples of four."""
    body = struct.pack("!2xH", queue)
    for key, value in attributes.items():
        body += struct.pack("=HH", 4 + len(value), key) + value
    return struct.pack("=IHH8x", 16 + len(body), kind, NLM_F_REQUEST) + body


def bind(queue):
    kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    kernel.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
    settings = {
        CFG_CMD: struct.pack("!B3x", CMD_BIND),
        CFG_PARAMS: struct.pack("!4xB3x", COPY_META),
        CFG_QUEUE_MAXLEN: struct.pack("!I", 1 << 16),
        CFG_MASK: struct.pack("!I", F_GSO),
        CFG_FLAGS: struct.pack("!I", F_GSO),  # the kernel need not split large packets
    }
    kernel.send(message(queue, MSG_CONFIG, settings))
    return kernel


def release_later(kernel, queue, seconds):
    verdict = {VERDICT_HDR: struct.pack("!I4x", NF_ACCEPT)}
    accept_up_to = message(queue, MSG_VERDICT_BATCH, verdict)[:-4]
    held = deque()
    while True:
        now = time.monotonic()
        last = None
        while held and held[0].due <= now:
            last = held.popleft()
        if last:
            kernel.send(accept_up_to + last.number)
            continue
        timeout = held[0].due - now if held else None
        ready, _, _ = select.select((kernel, sys.stdin), (), (), timeout)
        if sys.stdin in ready:
            return
        if ready:
            received = kernel.recv(256)  # raises ENOBUFS if the kernel had to drop packets
            kind, number = PACKET.unpack_from(received)
            if kind != MSG_PACKET:
                raise RuntimeError(f"the netfilter queue reports an error: {received.hex()}")
            held.append(HeldPacket(time.monotonic() + seconds, number))


def main(queue, seconds):
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    except PermissionError:
        print("Without a real-time priority, the delay grows with the load.", file=sys.stderr)
    with bind(queue) as kernel:
        print("ready", flush=True)
        release_later(kernel, queue, seconds)


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
