"""Measures the RPC layer between two processes: `python tests/bench/rpc.py [--unix | --tls]`.

Prints small calls per second one at a time and at several depths, and bulk throughput both ways, with
the CPU time of both processes for a call or a MiB.
"""

import multiprocessing
import os
import random
import sys
import tempfile
import time
from pathlib import Path

import trio

import dfs.rpc.client
from dfs.auth.authority import CertificateAuthority
from dfs.auth.credentials import NODE, Credential, PeerIdentity
from dfs.base.clock import SystemClock
from dfs.env import Priority
from dfs.rpc.endpoint import RpcEndpoint

FORK = multiprocessing.get_context("fork")

SECONDS = 1.5
CHUNK = 4 << 20


credential = None


def make(name):
    return RpcEndpoint(
        cluster_id=b"bench" * 4, name=name, clock=SystemClock(), random=random.Random(1),
        credential=credential,
    )  # fmt: skip


def encrypt(folder):
    """Have both ends encrypt, although they are on one machine."""
    global credential
    path = Path(folder, "credential.pem")
    path.write_bytes(CertificateAuthority.create(b"").credential(PeerIdentity(NODE, "").uri()))
    credential = Credential(path)
    dfs.rpc.client.is_local = lambda _address: False


def server(address, pipe):
    blob = bytes(CHUNK)

    async def later(context, args, data):
        await trio.lowlevel.checkpoint()
        return args, b""

    handlers = {
        "echo": lambda context, args, data: (args, b""),
        "later": later,
        "sink": lambda context, args, data: ((len(data),), b""),
        "source": lambda context, args, data: ((CHUNK,), blob),
    }

    async def main():
        await make("server").serve(address, handlers, started=pipe.send)

    trio.run(main)


def cpu(pid):
    """Seconds of CPU time that a process has used; its clock's number is as in clock_getcpuclockid(3)."""
    return time.clock_gettime(~pid << 3 | 2)


async def measure(rpc, label, depth, unit, method, args=(), data=b"", priority=Priority.NORMAL):
    count = 0
    stop = time.perf_counter() + SECONDS

    async def caller():
        nonlocal count
        while time.perf_counter() < stop:
            await rpc.call(address, method, args, data, timeout=10, priority=priority)
            count += 1

    address = rpc.address
    start, before = time.perf_counter(), sum(map(cpu, rpc.pids))
    async with trio.open_nursery() as nursery:
        for _ in range(depth):
            nursery.start_soon(caller)
    rate = count / (time.perf_counter() - start)
    used = (sum(map(cpu, rpc.pids)) - before) / count
    if unit:
        shown = f"{rate * unit / (1 << 30):8.2f} GiB/s   CPU {used * 1e3 / (unit / (1 << 20)):6.2f} ms/MiB"
    else:
        shown = f"{rate:8.0f} calls/s   CPU {used * 1e6:6.1f} us"
    print(f"{label:28} depth {depth:3}: {shown}", flush=True)


async def client(address, server):
    rpc = make("client")
    rpc.address, rpc.pids = address, (os.getpid(), server)
    async with trio.open_nursery() as nursery:
        await nursery.start(rpc.run)
        key = (b"k" * 32, 7, "name")
        for depth in (1, 8, 64, 256):
            await measure(rpc, "echo", depth, 0, "echo", key)
        await measure(rpc, "echo in a task", 64, 0, "later", key)
        chunk = random.Random(1).randbytes(CHUNK)
        for depth in (1, 4):
            await measure(rpc, "put 4 MiB", depth, CHUNK, "sink", (), chunk, Priority.BULK)
            await measure(rpc, "get 4 MiB", depth, CHUNK, "source", (), b"", Priority.BULK)
        nursery.cancel_scope.cancel()


def main():
    with tempfile.TemporaryDirectory() as folder:
        if "--tls" in sys.argv:
            encrypt(folder)
        address = f"unix://{folder}/s" if "--unix" in sys.argv else "tcp://127.0.0.1:0"
        here, there = multiprocessing.Pipe()
        process = FORK.Process(target=server, args=(address, there))
        process.start()
        try:
            trio.run(client, here.recv(), process.pid)
        finally:
            process.terminate()
            process.join()


if __name__ == "__main__":
    main()
