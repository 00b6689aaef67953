"""CPU of the FUSE adapter itself, per handler, without a kernel and without a cluster.

    python tests/bench/fuse_ops.py [--rounds N] [NAME...]

The file system behind it answers at once from a table, so what is left is decoding, the wrapper, the
inode table and the encoding of attributes.  Times are the best of some runs, in microseconds per call
(for readdir: per entry), with the time of the bare fake subtracted as "own".
"""

import argparse
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import trio
from trio.testing import MockClock

sys.path.insert(0, str(Path(__file__).parents[2]))

from dfs.client.posix.attributes import Attr
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.callers import Requester
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.kernel.replies import FORMS
from dfs.volume.items import DIR, REG, Inode
from tests.unit.client.support import filesystem, new_leader
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator

RUNS = 7
ENTRIES = 256  # of the directory that readdir reads
CTX = Requester(0, 0, os.getpid(), 0o022)


def drive(coroutine):
    """Run a coroutine that never waits, as cheaply as a trio task's step."""
    try:
        coroutine.send(None)
    except StopIteration as e:
        return e.value
    raise RuntimeError("it waited")


class FakeFileSystem:
    """Answers at once; every method costs a call and nothing else."""

    def __init__(self, real, attr, handle, directory):
        """`real` has the session, the open file and the directory that the adapter consults."""
        self._real = real
        now = time.time_ns()
        make = lambda ino, kind: Attr(
            ino, Inode(kind, 0o644, 1, 2, 0, 1234, 1, now, now, now, now, 1)
        )
        self.attr = attr
        self.handle = handle
        self.directory = directory
        self.top = make(1, DIR)
        self.entries = [
            (
                b"entry%04d" % i,
                real.namespace.cookie(b"entry%04d" % i),
                make((1 << 41) + i, REG),
            )
            for i in range(ENTRIES)
        ]
        self.entries.sort(key=lambda e: e[1])
        self.data = bytes(131_072)

    def __getattr__(self, name):
        value = vars(self)[name] = getattr(self._real, name)
        return value

    async def lookup(self, parent, name):
        return self.top if name in (b".", b"..") else self.attr

    async def find(self, parent, name):
        return self.attr

    async def getattr(self, ino):
        return self.attr

    async def setattr(self, ino, **fields):
        return self.attr

    async def create(self, *args, **kw):
        return self.attr, self.handle

    async def mkdir(self, *args, **kw):
        return self.attr

    async def unlink(self, parent, name):
        return None

    async def open(self, ino, **kw):
        return self.handle

    async def read(self, handle, offset, length):
        return self.data

    async def write(self, handle, offset, data, **kw):
        return len(data)

    async def flush(self, handle):
        return None

    async def release(self, handle):
        return None

    async def opendir(self, ino):
        return self.directory

    async def releasedir(self, handle):
        return None

    async def readdir(self, handle, cookie, limit):
        return self.entries if cookie < 3 else []

    def returned(self, handle, name, cookie):
        return None


class NullInvalidator(RecordingInvalidator):
    """An invalidator with nothing to do."""

    def queue_inode(self, *what):
        pass

    queue_entry = queue_all_entries = expire = expire_attributes = queue_inode


def cases(on, fs):
    """Map each name to (handler call, the file system's part of it, units per call)."""
    ino = fs.attr.ino
    handle = fs.handle
    flags = os.O_RDWR
    fields = SimpleNamespace(
        update_mode=True, update_uid=False, update_gid=False, update_size=False, update_atime=False,
        update_mtime=False, update_ctime=False,
    )  # fmt: skip
    wanted = SimpleNamespace(st_mode=0o100644)
    piece = bytes(4096)
    fh = drive(on.opendir(1, CTX))
    drive(on.open(ino, flags, CTX))

    async def listing():
        await fs.readdir(fh, 2, 256)

    return {
        "lookup": (lambda: on.lookup(1, b"some-name.txt", CTX), lambda: fs.lookup(1, b"n"), 1),
        "getattr": (lambda: on.getattr(ino, CTX), lambda: fs.getattr(1), 1),
        "setattr": (
            lambda: on.setattr(ino, wanted, fields, None, CTX),
            lambda: fs.setattr(1),
            1,
        ),
        "create": (lambda: on.create(1, b"new", 0o644, flags, CTX), lambda: fs.create(1, b"n"), 1),
        "mkdir": (lambda: on.mkdir(1, b"new", 0o755, CTX), lambda: fs.mkdir(1, b"n"), 1),
        "unlink": (lambda: on.unlink(1, b"uncached", CTX), lambda: fs.unlink(1, b"n"), 1),
        "open": (lambda: on.open(ino, flags, CTX), lambda: fs.open(1), 1),
        "read": (lambda: on.read(handle, 0, 131_072), lambda: fs.read(handle, 0, 1), 1),
        "write": (lambda: on.write(handle, 0, piece), lambda: fs.write(handle, 0, piece), 1),
        "flush": (lambda: on.flush(handle), lambda: fs.flush(handle), 1),
        "release": (lambda: on.release(handle), lambda: fs.release(handle), 1),
        "forget": (lambda: on.forget([(ino, 1)]), lambda: fs.flush(handle), 1),
        "readdir": (lambda: on.readdir(fh, 2, None), listing, ENTRIES),
    }


def best(make, count):
    """Seconds of CPU per call, the best of some runs."""
    found = []
    for _ in range(RUNS):
        began = time.process_time()
        for _ in range(count):
            drive(make())
        found.append((time.process_time() - began) / count)
    return min(found)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5000)
    parser.add_argument("names", nargs="*")
    arguments = parser.parse_args()
    # The virtual clock stands still during the calls, so no lease expires.
    trio.run(run, arguments, clock=MockClock(autojump_threshold=0))


async def run(arguments):
    async with filesystem(new_leader()) as real:
        attr, handle = await real.create(1, b"file", 0o644)
        measure(FakeFileSystem(real, attr, handle, await real.opendir(1)), arguments)


def measure(fs, arguments):
    # the reply of a listing needs a request of the kernel's
    forms = FORMS._replace(add_entry=lambda *_: True, add_name=None)
    on = Operations(fs, KernelCache(fs, NullInvalidator()), forms)
    print(f"{'handler':10} {'total':>8} {'own':>8}  us")
    for name, (handler, bare, units) in cases(on, fs).items():
        if arguments.names and name not in arguments.names:
            continue
        count = max(20, arguments.rounds // units)
        total, below = best(handler, count), best(bare, count)
        print(f"{name:10} {1e6 * total / units:8.2f} {1e6 * (total - below) / units:8.2f}")


if __name__ == "__main__":
    main()
