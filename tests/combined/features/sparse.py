"""Holes in files, and copy_file_range, which shares chunks between files."""

import ctypes
import errno
import os

from tests.combined.actions import Action, Pick
from tests.combined.compare import expect, read_all
from tests.combined.features.files import SIZES, write
from tests.combined.features.handles import OFFSETS, READABLE, WRITABLE, handle_of_kind
from tests.combined.features.mounts import writable_mount
from tests.support import syscalls

KEEP_SIZE, PUNCH_HOLE = 1, 2
LIBC = ctypes.CDLL(None, use_errno=True)


def copy_range(source, target, length, source_offset, target_offset):
    """Copy until the kernel reports the end of the source; returns the number of bytes."""
    done = 0
    while copied := syscalls.copy_file_range(
        source, target, length - done, source_offset + done, target_offset + done
    ):
        done += copied
    return done


class PunchHole(Action):
    weight = 2
    handle = Pick(handle_of_kind(*WRITABLE))
    offset = Pick(OFFSETS)
    size = Pick(SIZES)

    def perform(self, rig, model):
        handle = model.handles[self.handle]
        rig.visibility.before_reading(handle)
        with rig.writing(handle) as fd:
            span = ctypes.c_int64(self.offset), ctypes.c_int64(self.size)
            if LIBC.fallocate(fd, KEEP_SIZE | PUNCH_HOLE, *span):
                raise OSError(ctypes.get_errno(), "fallocate failed")

    def update(self, model):
        file = model.handles[self.handle].file
        file.write(self.offset, bytes(len(file.data[self.offset : self.offset + self.size])))


class ReadSparse(Action):
    """Reads as `cp` does: it skips what the file system calls a hole."""

    weight = 3
    handle = Pick(handle_of_kind(*READABLE))

    def perform(self, rig, model):
        handle, fd = model.handles[self.handle], rig.fds[self.handle]
        rig.visibility.before_reading(handle)
        data, end = bytearray(os.fstat(fd).st_size), 0
        while True:
            try:
                start = os.lseek(fd, end, os.SEEK_DATA)
            except OSError as e:
                expect("SEEK_DATA", errno.errorcode[e.errno], "ENXIO")
                break
            end = os.lseek(fd, start, os.SEEK_HOLE)
            data[start:end] = os.pread(fd, end - start, start)
        expect(f"data between the holes of handle {self.handle}", bytes(data), handle.file.data)


def target_on_same_mount(model, step):
    source = model.handles[step.source]
    handles = model.handles_on(source.mount)
    return [h.name for h in handles if h.kind in WRITABLE and h.file is not source.file]


class CopyRange(Action):
    weight = 4
    source = Pick(handle_of_kind(*READABLE))
    target = Pick(target_on_same_mount)
    source_offset = Pick((0, 0, *OFFSETS))
    target_offset = Pick((0, 0, *OFFSETS))
    size = Pick((*SIZES, 1 << 30))

    def _copied(self, model):
        return model.handles[self.source].file.data[self.source_offset :][: self.size]

    def perform(self, rig, model):
        rig.visibility.before_reading(model.handles[self.source])
        with rig.writing(model.handles[self.target]) as fd:
            offsets = self.source_offset, self.target_offset
            copied = copy_range(rig.fds[self.source], fd, self.size, *offsets)
        expect("bytes copied", copied, len(self._copied(model)))

    def update(self, model):
        model.handles[self.target].file.write(self.target_offset, self._copied(model))


class CopyFragmentedFile(Action):
    """Copies a file of so many small synced writes that their extents exceed one commit.

    The file is too large for the model, so the step removes both files again.
    """

    weight = 0.05
    mount = Pick(writable_mount)
    PIECES, PIECE, STRIDE = 640, 16_000, 20_000
    temporary_bytes = 2 * PIECES * STRIDE

    def perform(self, rig, model):
        mount, flags = model.mounts[self.mount], os.O_RDWR | os.O_CREAT
        data = self.data(self.PIECES * self.STRIDE)
        with rig.opened(mount, "pieces", flags) as source:
            for offset in range(0, len(data), self.STRIDE):
                write(source, data[offset : offset + self.PIECE], offset)
                os.fsync(source)
            with open(rig.path(mount, "copy"), "w+b") as copy:
                copy_range(source, copy.fileno(), len(data), 0, 0)
                os.fsync(copy)
                expect("the copy", read_all(copy.fileno()), read_all(source))
        os.unlink(rig.path(mount, "pieces"))
        os.unlink(rig.path(mount, "copy"))

    def update(self, model):
        model.mounts[self.mount].volume.tree.orphan_bytes += self.temporary_bytes
