"""flock and fcntl locks.  All descriptors are in one process, so fcntl locks are OFD locks."""

import errno
import fcntl
import os
import struct

from tests.combined.actions import Action, Pick
from tests.combined.compare import expect, fails_with
from tests.combined.features.files import write
from tests.combined.features.handles import READABLE, expect_handle, handle_of_kind

FLOCK = {"shared": fcntl.LOCK_SH, "exclusive": fcntl.LOCK_EX, None: fcntl.LOCK_UN}
FCNTL = {"shared": fcntl.F_RDLCK, "exclusive": fcntl.F_WRLCK, None: fcntl.F_UNLCK}


def set_lock(fd, call, mode, *, wait=True):
    if call == "flock":
        fcntl.flock(fd, FLOCK[mode] | (0 if wait else fcntl.LOCK_NB))
    else:
        request = struct.pack("hhqqi4x", FCNTL[mode], os.SEEK_SET, 0, 0, 0)
        fcntl.fcntl(fd, fcntl.F_OFD_SETLKW if wait else fcntl.F_OFD_SETLK, request)


def modes(model, step):
    return ["shared"] if model.handles[step.handle].kind == "read" else ["shared", "exclusive"]


class Lock(Action):
    """Takes a lock, and must then read at once what other mounts wrote."""

    weight = 4
    handle = Pick(handle_of_kind(*READABLE))
    call = Pick(["flock", "fcntl"])
    mode = Pick(modes)
    how = Pick(["pread", "sendfile"])

    def _conflicts(self, model):
        return [
            other
            for other in model.handles_of(model.handles[self.handle].file)
            if other.notes.get(self.call) and "exclusive" in (self.mode, other.notes[self.call])
        ]

    def allowed(self, model):
        handle = model.handles[self.handle]
        # An exclusive mount leaves locks to its kernel, so they mean nothing to other mounts.
        beside = any(m.exclusive and m is not handle.mount for m in model.mounts_of(handle.volume))
        foreign = any(
            other.mount is not handle.mount and handle.mount.exclusive
            for other in self._conflicts(model)
        )
        return not (handle.notes.get(self.call) or beside or foreign)

    def perform(self, rig, model):
        handle, fd = model.handles[self.handle], rig.fds[self.handle]
        if self._conflicts(model):
            with fails_with(f"{self.call} on a locked file", errno.EAGAIN):
                set_lock(fd, self.call, self.mode, wait=False)
            return
        if not handle.snapshot:
            rig.visibility.before_data(handle.mount, handle.file)
        set_lock(fd, self.call, self.mode)
        if not handle.snapshot:
            rig.visibility.refreshed(handle.mount, handle.file)
        expect_handle(rig, handle, self.how)

    def update(self, model):
        if not self._conflicts(model):
            model.handles[self.handle].notes[self.call] = self.mode


class Unlock(Action):
    weight = 6
    call = Pick(["flock", "fcntl"])
    handle = Pick(lambda model, step: [n for n, h in model.handles.items() if step.call in h.notes])

    def perform(self, rig, model):
        set_lock(rig.fds[self.handle], self.call, None)

    def update(self, model):
        del model.handles[self.handle].notes[self.call]


class AppendRecord(Action):
    """Locks, appends, asks where the record ended, and unlocks, as a program with an index does."""

    weight = 4
    handle = Pick(handle_of_kind("append"))
    SIZE = 50

    def allowed(self, model):
        sharing = model.handles_of(model.handles[self.handle].file)
        return not any("flock" in handle.notes for handle in sharing)

    def perform(self, rig, model):
        handle = model.handles[self.handle]
        with rig.writing(handle) as fd:
            set_lock(fd, "flock", "exclusive")
            write(fd, self.data(self.SIZE))
            end = os.lseek(fd, 0, os.SEEK_CUR)
            set_lock(fd, "flock", None)
        expect("offset after the record", end, len(handle.file.data) + self.SIZE)
        rig.visibility.flushed(handle.mount, handle.file, handle)

    def update(self, model):
        model.handles[self.handle].file.data += self.data(self.SIZE)
