"""Open files: regular, appending, unlinked and O_TMPFILE descriptors, and open directories."""

import os

from dfs.system import linux
from tests.combined.actions import Action, Pick, rule
from tests.combined.compare import Mismatch, expect, read_all
from tests.combined.features.files import SIZES, Unlink, any_path, existing_path, write
from tests.combined.features.mounts import any_mount, writable_mount
from tests.combined.model import Handle

MAX_HANDLES = 8
OFFSETS = (0, 10, 4090, 66_000, 200_000)
FLAGS = {"read": os.O_RDONLY, "write": os.O_RDWR, "append": os.O_RDWR | os.O_APPEND}
WRITABLE = ("write", "tmpfile", "mapped")
READABLE = (*WRITABLE, "read", "append")


def handle_of_kind(*kinds):
    return lambda model, step: [name for name, h in model.handles.items() if h.kind in kinds]


def add_handle(model, step, kind, file=None, **more):
    name = f"h{step.number}"
    model.handles[name] = Handle(name, model.mounts[step.mount], kind, file, **more)
    return model.handles[name]


def expect_handle(rig, handle, how="pread"):
    """An open file or directory shows what the model has."""
    where = f" in snapshot {handle.snapshot.name}" if handle.snapshot else ""
    what = f"{how} of {handle.kind} handle {handle.name}{where}"
    try:
        _expect_handle(rig, handle, how, what)
    except OSError as e:
        raise Mismatch(f"{what}: {e}") from e


def _expect_handle(rig, handle, how, what):
    fd = rig.fds[handle.name]
    if handle.kind == "directory":
        rig.visibility.before_names(handle.mount)
        tree = handle.snapshot.tree if handle.snapshot else handle.volume.tree
        expect(what, sorted(os.listdir(fd)), tree.listing(handle.directory))
        return
    rig.visibility.before_reading(handle)
    if how == "sendfile":  # it trusts the size that the kernel has cached
        with open(linux.memfd_create("copy"), "rb") as copy:
            offset = 0
            while sent := os.sendfile(copy.fileno(), fd, offset, 1 << 20):
                offset += sent
            expect(what, read_all(copy.fileno()), handle.file.data)
    else:
        expect(what, read_all(fd), handle.file.data)
    found = os.fstat(fd)
    expect(f"size of handle {handle.name}", found.st_size, len(handle.file.data))
    if not found.st_blocks and any(handle.file.data):  # `tar --sparse` would archive zeros
        raise Mismatch(f"handle {handle.name}: st_blocks is 0, but the file has data")


class Open(Action):
    weight = 4
    mount = Pick(any_mount)
    path = Pick(existing_path)
    kind = Pick(lambda model, step: FLAGS if model.mounts[step.mount].writable else ["read"])

    def perform(self, rig, model):
        rig.fds[f"h{self.number}"] = rig.open(model.mounts[self.mount], self.path, FLAGS[self.kind])

    def update(self, model):
        add_handle(model, self, self.kind, model.mounts[self.mount].volume.tree.files[self.path])


class Create(Action):
    weight = 2
    mount = Pick(writable_mount)
    path = Pick(any_path)
    kind = Pick(["write", "append"])

    def allowed(self, model):
        return self.path not in model.mounts[self.mount].volume.tree.files

    def perform(self, rig, model):
        flags, mount = FLAGS[self.kind] | os.O_CREAT | os.O_EXCL, model.mounts[self.mount]
        rig.fds[f"h{self.number}"] = rig.open(mount, self.path, flags, self.new_file().mode)

    def update(self, model):
        handle = add_handle(model, self, self.kind, self.new_file())
        handle.volume.tree.files[self.path] = handle.file


class OpenTmpfile(Action):
    weight = 0.7
    mount = Pick(writable_mount)

    def perform(self, rig, model):
        flags, mount = os.O_TMPFILE | os.O_RDWR, model.mounts[self.mount]
        rig.fds[f"h{self.number}"] = rig.open(mount, "", flags, self.new_file().mode)

    def update(self, model):
        add_handle(model, self, "tmpfile", self.new_file())


class LinkTmpfile(Action):
    handle = Pick(handle_of_kind("tmpfile"))
    path = Pick(lambda model, step: model.handles[step.handle].volume.tree.paths())

    def allowed(self, model):
        return self.path not in model.handles[self.handle].volume.tree.files

    def perform(self, rig, model):
        handle, fd = model.handles[self.handle], rig.fds[self.handle]
        rig.visibility.before_names(handle.mount)
        # With a directory descriptor, which an absolute path ignores, Python calls linkat(2).
        os.link(f"/proc/self/fd/{fd}", rig.path(handle.mount, self.path), src_dir_fd=fd)
        rig.visibility.changed_names(handle.mount, handle.volume)

    def update(self, model):
        handle = model.handles[self.handle]
        handle.volume.tree.files[self.path] = handle.file
        handle.kind = "write"


class UnlinkOpenFile(Unlink):
    weight = 0.7

    def allowed(self, model):
        return bool(model.handles_of(model.mounts[self.mount].volume.tree.files[self.path]))


class OpenDirectory(Action):
    weight = 0.5
    mount = Pick(any_mount)
    path = Pick(lambda model, step: model.mounts[step.mount].volume.tree.directories)

    def perform(self, rig, model):
        rig.fds[f"h{self.number}"] = rig.open(model.mounts[self.mount], self.path, os.O_DIRECTORY)

    def update(self, model):
        add_handle(model, self, "directory", directory=self.path)


class Close(Action):
    weight = 3
    handle = Pick(lambda model, step: model.handles)

    def perform(self, rig, model):
        rig.close(model.handles[self.handle])

    def update(self, model):
        model.close(model.handles[self.handle])


class Read(Action):
    weight = 8
    handle = Pick(lambda model, step: model.handles)
    how = Pick(["pread", "sendfile"])

    def perform(self, rig, model):
        expect_handle(rig, model.handles[self.handle], self.how)


class Write(Action):
    weight = 8
    handle = Pick(handle_of_kind(*WRITABLE))
    offset = Pick(OFFSETS)
    size = Pick(SIZES)

    def perform(self, rig, model):
        with rig.writing(model.handles[self.handle]) as fd:
            write(fd, self.data(self.size), self.offset)

    def update(self, model):
        model.handles[self.handle].file.write(self.offset, self.data(self.size))


class Append(Action):
    weight = 5
    handle = Pick(handle_of_kind("append"))
    size = Pick(SIZES[:-1])

    def perform(self, rig, model):
        with rig.writing(model.handles[self.handle]) as fd:
            write(fd, self.data(self.size))

    def update(self, model):
        model.handles[self.handle].file.data += self.data(self.size)


class Truncate(Action):
    weight = 2
    handle = Pick(handle_of_kind(*WRITABLE, "append"))
    size = Pick(OFFSETS)

    def perform(self, rig, model):
        with rig.writing(model.handles[self.handle]) as fd:
            os.ftruncate(fd, self.size)

    def update(self, model):
        model.handles[self.handle].file.truncate(self.size)


class Fsync(Action):
    weight = 2
    handle = Pick(handle_of_kind(*WRITABLE, "append"))

    def perform(self, rig, model):
        os.fsync(rig.fds[self.handle])


@rule
def few_handles(before, after, step):
    return len(after.handles) <= MAX_HANDLES
