"""Extended attributes, on mounts with `--xattrs`."""

import os

from tests.combined.actions import MOUNT_OPTIONS, Action, Pick
from tests.combined.compare import eventually, expect, read_xattrs
from tests.combined.features.handles import READABLE

MOUNT_OPTIONS["--xattrs"] = "xattrs"


def handle_with_xattrs(model, step):
    handles = model.handles.values()
    return [h.name for h in handles if h.kind in READABLE and "--xattrs" in h.mount.options]


class SetXattr(Action):
    weight = 2
    handle = Pick(handle_with_xattrs)
    name = Pick(["user.a", "user.b"])

    def allowed(self, model):
        handle = model.handles[self.handle]
        return handle.mount.writable and not handle.snapshot

    def perform(self, rig, model):
        os.setxattr(rig.fds[self.handle], self.name, self.data(10))

    def update(self, model):
        model.handles[self.handle].file.xattrs[self.name] = self.data(10)


class ReadXattrs(Action):
    weight = 2
    handle = Pick(handle_with_xattrs)

    def perform(self, rig, model):
        fd, expected = rig.fds[self.handle], model.handles[self.handle].file.xattrs

        def compare():
            found = read_xattrs(fd)
            expect(f"extended attributes of handle {self.handle}", found, expected)

        eventually(compare)  # another mount may have set them
