"""A program that works on the same files as its concurrent peers, and records its history.

In `program.py MOUNT HISTORY NAME SEED BEGIN END`, times refer to the machine's monotonic clock. The
program does not import dfs. It logs one line when an operation starts and one when it returns, so
an operation that a kill interrupts has a recognizably unknown outcome. It stops before `END` when a
file named `stop` appears beside `HISTORY`.

The shared files change every `TURN` seconds, which keeps each history short. The mode of a file
serves as its token, because it is created atomically with the name.
"""

import base64
import ctypes
import errno
import fcntl
import json
import os
import random
import struct
import sys
import time
import zlib
from pathlib import Path

TURN = 4.0  # seconds
JOB = 0.1  # seconds after which deliveries use new names
NAMES = "abc"
PROGRAMS = 16  # at most
TOKENS = 0o2000 // PROGRAMS  # per program and directory
SLOT, SLOTS = 1000, 5  # size and number of separately locked ranges; several share a page
HELD = 3  # names of files that are replaced while others have them open
HEAD = 32  # bytes of such a file before its filling: token and version
OFD_SETLKW = 38
AT_FDCWD, NOREPLACE, EXCHANGE = -100, 1, 2
GONE = {errno.ENOTCONN, errno.ECONNABORTED}
WEIGHTS = {
    "name": 10, "deliver": 4, "append": 6, "log": 1, "locked": 5, "slot": 4, "replace": 2, "look": 4,
}  # fmt: skip
_libc = ctypes.CDLL(None, use_errno=True)


class Gone(Exception):
    """The mount is dead."""


def packed(data):
    """Encode bytes, which are repetitive, for a line of the history."""
    return base64.b85encode(zlib.compress(data, 1)).decode()


def unpacked(text):
    """The inverse of `packed`."""
    return zlib.decompress(base64.b85decode(text))


def renameat2(old, new, flags):
    """rename with flags."""
    if _libc.renameat2(AT_FDCWD, os.fsencode(old), AT_FDCWD, os.fsencode(new), flags):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))


def write_all(fd, data, at):
    """Write all of the data."""
    if (done := os.pwrite(fd, data, at)) != len(data):
        # Raises the cause: the mount may have died between two pages.
        os.pwrite(fd, data[done:], at + done)
        raise AssertionError("a short write")


def content(fd):
    """Read the whole of an open file."""
    found, at = [], 0
    while part := os.pread(fd, 1 << 20, at):
        found.append(part)
        at += len(part)
    return b"".join(found)


class Program:
    """See the module's docstring."""

    def __init__(self, mount, history, name, seed, begin):
        self.mount, self.root = Path(mount), Path()
        self.name, self.begin = name, float(begin)
        self.number = int(name.partition(".")[0])
        self.random = random.Random(f"{seed} {name}")
        self.history = os.open(history, os.O_CREAT | os.O_APPEND | os.O_WRONLY, 0o644)
        self.stop = Path(history).with_name("stop")
        self.count = 0  # numbers operations, lines and tokens
        self.turn = -1
        self.log = self.directory = None
        self.used = 0  # tokens of this turn
        self.open = {}  # locked files
        self.looks = []  # files that are kept open
        self.made = []  # own files that others look at, likewise

    def note(self, *what):
        os.write(self.history, (json.dumps(what) + "\n").encode())

    def do(self, what, fn, *args):
        """Make a call, and log its start and result. An error is returned as its name."""
        self.count += 1
        number = self.count
        self.note(number, time.monotonic(), *what)
        result, value, code = "ok", None, 0
        try:
            value = fn(*args)
        except OSError as e:
            code, result = e.errno, errno.errorcode[e.errno]
        logged = value if value is None or isinstance(value, int | str | list) else packed(value)
        self.note(-number, time.monotonic(), result, logged)
        if code in GONE:
            raise Gone
        return result, value

    # ------------------------------------------------------------------ names

    def new_turn(self):
        """Switch to the current shared files, after settling the earlier writes."""
        turn = int((time.monotonic() - self.begin) / TURN)
        if turn == self.turn:
            return
        if self.turn >= 0:
            self.settle()
            os.close(self.directory)
        if self.log is not None:
            self.do(("close", "log", self.turn), os.close, self.log)
        self.turn, self.used = turn, 0
        path = self.root / f"names{turn}"
        result, self.directory = self.do(("hold", "directory"), os.open, path, os.O_RDONLY)
        if result != "ok":
            raise Gone
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
        _, self.log = self.do(
            ("open", "log", turn), os.open, self.root / f"log{turn}", flags, 0o644
        )

    def settle(self):
        self.do(("settle", self.turn), os.fsync, self.directory)

    def path(self, name):
        return self.root / f"names{self.turn}" / name

    def do_name(self):
        """Make, remove, rename or look up one of a few names."""
        kind = self.random.choice(
            ("create", "create", "mkdir", "unlink", "rmdir", "rename", "rename", "lookup", "open")
        )
        name, new = self.random.choice(NAMES), self.random.choice(NAMES)
        path, what = self.path(name), (kind, f"{self.turn}/{name}")
        if kind in ("create", "mkdir"):
            if self.used == TOKENS:
                return
            token = self.number * TOKENS + self.used
            self.used += 1
            self.do((*what, token), getattr(self, kind), path, token)
        elif kind == "rename":
            flags = self.random.choice((0, 0, NOREPLACE, EXCHANGE))
            self.do((*what, f"{self.turn}/{new}", flags), renameat2, path, self.path(new), flags)
        elif kind in ("unlink", "rmdir"):
            self.do(what, getattr(os, kind), path)
        else:
            self.do(("lookup", what[1]), getattr(self, f"by_{kind}"), path)
        if self.random.random() < 0.2:
            self.settle()

    def do_deliver(self):
        """Create and rename a file whose names other programs want only at about the same time."""
        job = int((time.monotonic() - self.begin) / JOB)
        old, new = f"tmp{job}", f"new{job}"
        names = f"{self.turn}/{old}", f"{self.turn}/{new}"
        if (
            self.do(("create", names[0], self.number), self.create, self.path(old), self.number)[0]
            == "ok"
        ):
            self.do(
                ("rename", *names, NOREPLACE), renameat2, self.path(old), self.path(new), NOREPLACE
            )
        earlier = f"new{job - self.random.randrange(3)}"
        self.do(("lookup", f"{self.turn}/{earlier}"), self.by_open, self.path(earlier))

    def create(self, path, token):
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, token))

    def mkdir(self, path, token):
        os.mkdir(path, token)

    def by_lookup(self, path):
        return path.stat().st_mode & 0o1777

    def by_open(self, path):
        fd = os.open(path, os.O_RDONLY)
        try:
            return os.fstat(fd).st_mode & 0o1777
        finally:
            os.close(fd)

    # ------------------------------------------------------------------ appends

    def do_append(self):
        """Append lines, some of them longer than a page."""
        if self.log is None:
            return
        for _ in range(self.random.randrange(1, 4)):
            self.count += 1
            line = f"{self.name}:{self.count}:".encode()
            line += b"x" * self.random.choice((5, 50, 500, 5000)) + b";\n"
            what = ("append", self.turn, self.count, len(line))
            self.do(what, os.write, self.log, line)
        if self.random.random() < 0.4:
            self.do(("fsync", "log", self.turn), os.fsync, self.log)

    def do_log(self):
        """Read the lines that other programs have appended."""
        path = self.root / f"log{self.turn}"
        self.do(("read", "log", self.turn), self.read_log, path)

    def read_log(self, path):
        fd = os.open(path, os.O_RDONLY)
        try:
            return content(fd)
        finally:
            os.close(fd)

    # ------------------------------------------------------------------ locks

    def do_locked(self):
        """Lock, read and change a shared file."""
        family = self.random.choice(("flock", "lockf", "ofd"))
        name = f"{family}{self.turn // 4}"
        shared = self.random.random() < 0.2
        self.locked(name, family, shared, 0, 0)

    def do_slot(self):
        """Lock, read and change one range of a file."""
        slot = self.random.randrange(SLOTS)
        shared = self.random.random() < 0.2
        self.locked(f"slots{self.turn // 4}", "lockf", shared, slot * SLOT, SLOT)

    def lock(self, fd, family, kind, start, length):
        if family == "flock":
            fcntl.flock(fd, kind)
        elif family == "lockf":
            fcntl.lockf(fd, kind, length, start)
        else:
            number = {fcntl.LOCK_SH: 0, fcntl.LOCK_EX: 1, fcntl.LOCK_UN: 2}[kind]
            asked = struct.pack("hhqqi4x", number, 0, start, length, 0)
            fcntl.fcntl(fd, OFD_SETLKW, asked)

    def locked(self, name, family, shared, start, length):
        key = f"{name}:{start}"
        fd = self.open.pop(name, None)
        if fd is None:
            flags = os.O_RDWR | os.O_CREAT
            result, fd = self.do(("open", key), os.open, self.root / name, flags, 0o644)
            if result != "ok":
                return
        kind = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        good = self.do(("lock", key, shared), self.lock, fd, family, kind, start, length)[0] == "ok"
        if good:
            good = self.section(fd, key, start, length, shared)
            keep = good and self.random.random() < 0.6
            if keep:
                unlock = (fd, family, fcntl.LOCK_UN, start, length)
                good = self.do(("unlock", key), self.lock, *unlock)[0] == "ok"
            if good and keep:
                self.open[name] = fd
                return
        self.do(("close", key), os.close, fd)

    def section(self, fd, key, start, length, shared):
        """Read the locked data and change it in several steps. Returns whether all of them
        succeeded.
        """
        read = (os.pread, fd, length, start) if length else (content, fd)
        result, found = self.do(("read", key), *read)
        if result != "ok":
            return False
        if shared:
            return True
        size = length or len(found)
        for _ in range(self.random.randrange(4)):
            self.count += 1
            data = f"<{self.name}:{self.count}>".encode()
            data *= 1 + self.random.choice((1, 10, 100, 1000, 10_000)) // len(data)
            if length:
                at = self.random.randrange(length)
                data = data[: length - at]
            else:
                at = self.random.choice((0, size, self.random.randrange(size + 1), size + 100))
                if size > 100_000 or self.random.random() < 0.3:
                    size = self.random.choice((0, 10, size // 2))
                    if self.do(("truncate", key, size), os.ftruncate, fd, size)[0] != "ok":
                        return False
                    continue
            what = ("write", key, at, packed(data))
            if self.do(what, write_all, fd, data, start + at)[0] != "ok":
                return False
            size = max(size, at + len(data))
        if self.random.random() < 0.2:
            return self.do(("fsync", key), os.fsync, fd)[0] == "ok"
        return True

    # ------------------------------------------------------------------ files that others have open

    def do_replace(self):
        """Give a name another file, remove it, or write a new version into one of our own."""
        name = f"held{self.random.randrange(HELD)}"
        if self.made and self.random.random() < 0.7:
            token, fd, version = self.made.pop(0)
            version += 1
            data = f"{version:16}".encode()
            good = self.do(("version", token, version), write_all, fd, data, 16)[0] == "ok"
            good = good and self.do(("synced", token, version), os.fsync, fd)[0] == "ok"
            if good and self.random.random() < 0.8:
                self.made.append((token, fd, version))
            else:
                self.do(("close", "made"), os.close, fd)
        elif name != "held0" and self.random.random() < 0.4:
            self.do(("remove", name), os.unlink, self.root / name)
        else:
            self.count += 1
            token = f"{self.name}:{self.count}"
            new = self.root / f"new{self.number}"
            size = self.random.choice((0, 1000, 20_000, 200_000))
            result, fd = self.do(("make", token), self.make, new, token, size)
            if result == "ok":
                self.made.append((token, fd, 0))
                self.do(("replace", name, token), os.rename, new, self.root / name)

    def make(self, path, token, size):
        fd = os.open(path, os.O_CREAT | os.O_TRUNC | os.O_RDWR, 0o644)
        data = f"{token:16}{0:16}".encode()
        os.write(fd, data + (token.encode() * size)[:size])
        os.fsync(fd)
        return fd

    def do_look(self):
        """Open a replaceable file, or reread one that is already open."""
        if len(self.looks) < 3 and self.random.random() < 0.5:
            name = f"held{self.random.randrange(HELD)}"
            path, called = self.root / name, time.monotonic()
            result, fd = self.do(("hold", name), os.open, path, os.O_RDONLY)
            if result != "ok":
                return
            token, called = None, called
        else:
            if not self.looks:
                return
            token, called, fd = self.looks.pop(0)
        result, seen = self.do(("look", token, called), self.look, fd)
        if result == "ok" and self.random.random() < 0.8:
            self.looks.append((seen[0], called, fd))
        else:
            self.do(("close", "look"), os.close, fd)

    def look(self, fd):
        """Return a file's token and version, and whether its content matches them."""
        found = content(fd)
        token, version = found[:16].decode().strip(), found[16:HEAD].decode().strip()
        size = len(found) - HEAD
        fits = size in (0, 1000, 20_000, 200_000)
        fits = fits and found[HEAD:] == (token.encode() * size)[:size]
        return [token, int(version or -1), fits]

    # ------------------------------------------------------------------

    def enter(self):
        """Pin this mount, because its path leads to an empty directory once it is gone."""
        try:
            os.chdir(self.mount)
            there = self.root.stat().st_dev != self.mount.parent.stat().st_dev
        except OSError as e:
            raise Gone from e
        if not there:
            raise Gone

    def run(self, end):
        """Run until the end time or the request to stop, or until the mount is gone."""
        os.umask(0)
        kinds, weights = zip(*WEIGHTS.items(), strict=True)
        try:
            self.enter()
            while time.monotonic() < end and not self.stop.exists():
                self.new_turn()
                for kind in self.random.choices(kinds, weights, k=5):
                    getattr(self, f"do_{kind}")()
                if self.random.random() < 0.2:
                    time.sleep(self.random.choice((0.01, 0.1, 0.5)))
            if self.log is not None:
                self.settle()
                self.do(("close", "log", self.turn), os.close, self.log)
        except Gone:
            self.note(0, time.monotonic(), "gone")


if __name__ == "__main__":
    *arguments, until = sys.argv[1:]
    Program(*arguments).run(float(until))
