"""Extended attributes and ACLs on mounts with `--xattrs`."""

import os

from dfs.client.posix import acl
from tests.combined.actions import MOUNT_OPTIONS, Action, Pick
from tests.combined.compare import eventually, expect, read_xattrs
from tests.combined.features.handles import READABLE

MOUNT_OPTIONS["--xattrs"] = "xattrs"


def handle_with_xattrs(model, step):
    handles = model.handles.values()
    return [h.name for h in handles if h.kind in READABLE and "--xattrs" in h.mount.options]


def set_and_remove_acl(rig, model, handle):
    """Every descriptor of the file shows an ACL. It is removed again, as the model has no users."""
    undefined = 0xFFFFFFFF
    owner, group, other = (
        (tag, bits, undefined) for tag, bits, _ in acl.from_mode(handle.file.mode)
    )
    value = acl.encode([owner, (acl.USER, 0, 4001), group, (acl.MASK, *group[1:]), other])
    name = os.fsdecode(acl.ACCESS)

    def compare(each):
        found = read_xattrs(rig.fds[each.name]).get(name)
        expect(f"ACL of handle {each.name}", found, value)

    os.setxattr(rig.fds[handle.name], name, value)
    for each in model.handles_of(handle.file):
        eventually(compare, each)
    os.removexattr(rig.fds[handle.name], name)


class SetXattr(Action):
    weight = 2
    handle = Pick(handle_with_xattrs)
    name = Pick(["user.a", "user.b"])

    def allowed(self, model):
        handle = model.handles[self.handle]
        return handle.mount.writable and not handle.snapshot

    def perform(self, rig, model):
        if self.number % 2:
            set_and_remove_acl(rig, model, model.handles[self.handle])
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
