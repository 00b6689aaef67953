"""Files that are mapped into memory, shared and writable."""

import mmap
import os

from tests.combined.actions import Action, Pick, rule
from tests.combined.compare import expect
from tests.combined.features.files import existing_path
from tests.combined.features.handles import OFFSETS, add_handle, handle_of_kind
from tests.combined.features.mounts import writable_mount


class Map(Action):
    mount = Pick(writable_mount)
    path = Pick(existing_path)

    def allowed(self, model):
        return bool(model.mounts[self.mount].volume.tree.files[self.path].data)

    def perform(self, rig, model):
        fd = rig.fds[f"h{self.number}"] = rig.open(model.mounts[self.mount], self.path, os.O_RDWR)
        rig.mappings[f"h{self.number}"] = mmap.mmap(fd, 0)

    def update(self, model):
        file = model.mounts[self.mount].volume.tree.files[self.path]
        add_handle(model, self, "mapped", file).notes["mapped"] = len(file.data)


class ReadMapping(Action):
    weight = 3
    handle = Pick(handle_of_kind("mapped"))

    def perform(self, rig, model):
        handle = model.handles[self.handle]
        rig.visibility.before_reading(handle)
        expected = handle.file.data[: handle.notes["mapped"]]
        expect(f"mapping {self.handle}", rig.mappings[self.handle][:], expected)


class WriteMapping(Action):
    weight = 3
    handle = Pick(handle_of_kind("mapped"))
    offset = Pick(OFFSETS)
    size = Pick([1, 100, 5000])

    def allowed(self, model):
        return self.offset + self.size <= model.handles[self.handle].notes["mapped"]

    def perform(self, rig, model):
        handle = model.handles[self.handle]
        rig.visibility.before_reading(handle)  # the kernel writes whole pages back
        with rig.writing(handle):
            rig.mappings[self.handle][self.offset : self.offset + self.size] = self.data(self.size)

    def update(self, model):
        model.handles[self.handle].file.write(self.offset, self.data(self.size))


@rule
def mapped_bytes_exist(before, after, step):
    """Access beyond the end of a file is SIGBUS on any file system."""
    mapped = [handle for handle in after.handles.values() if handle.kind == "mapped"]
    return all(handle.notes["mapped"] <= len(handle.file.data) for handle in mapped)
