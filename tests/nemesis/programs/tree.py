"""A modelled program that changes a small tree of files at random."""

import contextlib
import os
from pathlib import Path

from tests.nemesis.checks.file_model import Model, difference, differing_names
from tests.nemesis.programs.modelled import DURABLE_CLOSE, EXCLUSIVE, ModelledProgram, walk
from tests.nemesis.programs.workplace import Rounds, Workplace

SIZES = (0, 1, 10, 100, 4000, 4096, 5000, 17_000, 20_000, 70_000, 300_000)
LARGE = 5_000_000  # bytes of an occasional large write
MOST_FILES, MOST_HANDLES = 25, 3
WEIGHTS = {
    "create": 8, "append": 10, "overwrite": 8, "replace": 5, "rename": 3, "truncate": 3, "unlink": 4,
    "mkdir": 2, "rmtree": 1, "orphan": 1, "movedir": 1, "syncdir": 2, "read": 10, "list": 3, "reopen": 2,
}  # fmt: skip


def first(place: Workplace) -> Rounds:
    return TreeEditor(place, 0).run()


def second(place: Workplace) -> Rounds:
    return TreeEditor(place, 1).run()


class TreeEditor(ModelledProgram):
    def __init__(self, place: Workplace, number: int) -> None:
        machine = place.ledger.machine
        model = Model(durable_close=machine == DURABLE_CLOSE, pages=machine == EXCLUSIVE)
        super().__init__(place, f"tree{number}", model, WEIGHTS)
        self.names = 0

    # -- choosing

    def new_name(self):
        self.names += 1
        directory = self.random.choice(["", "", *self.directories()])
        return f"{directory}/f{self.names}".lstrip("/")

    def directories(self):
        return [p for p, n in self.model.names.items() if n is None]

    def some_file(self):
        return self.random.choice([p for p, n in self.model.names.items() if n is not None] or [""])

    def data(self):
        size = self.random.choice(SIZES)
        if self.chance(0.02):
            size = LARGE
        return self.random.randbytes(size)

    def chance(self, p):
        return self.random.random() < p

    # operations, each announced to the model first

    def write(self, number, fd, at, data):
        view = memoryview(data)
        while view:
            self.model.write(number, at, bytes(view))
            n = self.call(f"pwrite {len(view)}", os.pwrite, fd, view, at)
            if n != len(view) and not self.has_lost_power():
                raise AssertionError(f"a write of {len(view)} bytes wrote {n}")
            at, view = at + n, view[n:]

    def sync(self, number, fd, *, data=False):
        self.model.flush(number)
        self.call("fdatasync" if data else "fsync", os.fdatasync if data else os.fsync, fd)
        self.model.ack(synced=True)

    def close(self, number, fd):
        is_sync = self.model.close(number)
        self.call("close", os.close, fd)
        self.model.ack(synced=is_sync)

    def sync_directory(self, path=""):
        fd = self.call("open directory", os.open, self.root / path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            self.call("fsync of a directory", os.fsync, fd)
            self.model.ack(synced=True)
        finally:
            with contextlib.suppress(OSError):
                os.close(fd)

    def handle(self, path):
        """A descriptor that stays open, and whether the caller closes it."""
        number = self.model.names[path]
        if number in self.handles:
            return self.handles[number], False
        fd = self.open(path)
        if len(self.handles) < MOST_HANDLES and self.chance(0.3):
            self.handles[number] = fd
            return fd, False
        return fd, True

    @contextlib.contextmanager
    def using(self, path):
        fd, closing = self.handle(path)
        number = self.model.names[path]
        done = False
        try:
            yield number, fd
            done = True
        finally:
            if closing and not done:
                with contextlib.suppress(OSError):
                    os.close(fd)
        if closing:
            self.close(number, fd)

    def do_create(self, path=None, data=None, sync=None):
        if len(self.model.names) > MOST_FILES and path is None:
            self.do_unlink()
            return
        path = path or self.new_name()
        self.model.make(path)
        fd = self.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR)
        self.model.ack()
        number = self.model.names[path]
        ok = False
        try:
            self.write(number, fd, 0, self.data() if data is None else data)
            if self.chance(0.5) if sync is None else sync:
                self.sync(number, fd)
            ok = True
        finally:
            if not ok:
                with contextlib.suppress(OSError):
                    os.close(fd)
        self.close(number, fd)

    def do_append(self):
        if path := self.some_file():
            with self.using(path) as (number, fd):
                for _ in range(self.random.choice([1, 1, 3, 10])):
                    size = self.random.choice([10, 200, 4000, 9000])
                    self.write(
                        number, fd, len(self.model.content(path)), self.random.randbytes(size)
                    )
                    if self.chance(0.6):
                        self.sync(number, fd, data=True)

    def do_overwrite(self):
        if path := self.some_file():
            with self.using(path) as (number, fd):
                size = len(self.model.content(path))
                at = self.random.randrange(size + 1)
                if self.chance(0.2):
                    at = self.random.randrange(size + 20_000)
                length = self.random.choice([1, 100, 4096, 10_000, 150_000])
                self.write(number, fd, at, self.random.randbytes(length))
                if self.chance(0.5):
                    self.sync(number, fd)

    def do_replace(self):
        """Write a new version under another name, sync, rename it over the old, sync the names."""
        if path := self.some_file():
            tmp = self.new_name()
            self.do_create(tmp, self.data(), sync=self.chance(0.8))
            self.drop_handle(path)
            self.model.rename(tmp, path)
            self.call("rename over", os.rename, self.root / tmp, self.root / path)
            self.model.ack()
            if self.chance(0.7):
                self.sync_directory(str(Path(path).parent))

    def drop_handle(self, path):
        number = self.model.names[path]
        fd = self.handles.pop(number, None)
        if fd is not None:
            self.close(number, fd)

    def do_rename(self):
        if path := self.some_file():
            new = self.new_name()
            self.model.rename(path, new)
            self.call("rename", os.rename, self.root / path, self.root / new)
            self.model.ack()

    def do_truncate(self):
        if path := self.some_file():
            size = len(self.model.content(path))
            new = self.random.choice([0, size // 2, max(0, size - 1), size + 5000])
            number = self.model.names[path]
            self.model.truncate(number, new)
            fd = self.handles.get(number)
            self.call("truncate", os.truncate, self.root / path if fd is None else fd, new)
            self.model.ack()

    def do_unlink(self):
        if path := self.some_file():
            self.drop_handle(path)
            self.model.remove(path)
            self.call("unlink", os.unlink, self.root / path)
            self.model.ack()

    def do_mkdir(self):
        if len(self.directories()) < 6:
            self.names += 1
            parent = self.random.choice(["", *self.directories()])
            path = f"{parent}/d{self.names}".lstrip("/")
            self.model.make(path, directory=True)
            self.call("mkdir", os.mkdir, self.root / path)
            self.model.ack()

    def do_movedir(self):
        if directories := self.directories():
            path = self.random.choice(directories)
            self.names += 1
            self.model.rename(path, f"d{self.names}")
            self.call("rename directory", os.rename, self.root / path, self.root / f"d{self.names}")
            self.model.ack()

    def do_rmtree(self):
        if directories := self.directories():
            top = self.random.choice(directories)
            below = sorted((p for p in self.model.names if p.startswith(top + "/")), reverse=True)
            for path in [*below, top]:
                directory = self.model.names[path] is None
                if not directory:
                    self.drop_handle(path)
                self.model.remove(path)
                what, fn = ("rmdir", os.rmdir) if directory else ("unlink", os.unlink)
                self.call(what, fn, self.root / path)
                self.model.ack()

    def do_orphan(self):
        """A file that is unlinked while it is open."""
        path = self.new_name()
        self.model.make(path)
        fd = self.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR)
        self.model.ack()
        number, content = self.model.names[path], self.data()
        try:
            self.write(number, fd, 0, content)
            if self.chance(0.5):
                self.sync(number, fd)
            self.model.remove(path)
            self.call("unlink", os.unlink, self.root / path)
            self.model.ack()
            found = self.call("pread", os.pread, fd, len(content) + 1, 0)
            self.stop_if_powered_off()
            assert found == content, f"unlinked, still open: {difference(found, content)}"
        finally:
            with contextlib.suppress(OSError):
                os.close(fd)

    def do_syncdir(self):
        self.sync_directory(self.random.choice(["", *self.directories()]))

    def do_read(self):
        if path := self.some_file():
            fd = self.handles.get(self.model.names[path])
            want = self.model.content(path)
            if fd is None:
                found = self.call("read", (self.root / path).read_bytes)
                where = 0
            else:
                where = self.random.randrange(len(want) + 1)
                found = self.call("pread", os.pread, fd, 50_000, where)
                want = want[where : where + 50_000]
            if found != want:
                raise AssertionError(f"{path} at {where}: {difference(found, want)}")

    def do_list(self):
        found = self.call("list", walk, self.root)
        if wrong := differing_names(self.model.names, found):
            raise AssertionError(f"listed: {wrong}")

    def do_reopen(self):
        self.close_handles()

    def close_handles(self):
        for number, fd in list(self.handles.items()):
            del self.handles[number]
            self.close(number, fd)
