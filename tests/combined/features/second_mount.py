"""A second mount of a volume, and files that are open on both."""

from tests.combined.actions import MOUNT_OPTIONS, Pick
from tests.combined.features.handles import Open
from tests.combined.features.mounts import MountVolume

MOUNT_OPTIONS["--read-only"] = "second_mount"


class MountAgain(MountVolume):
    def allowed(self, model):
        others = model.mounts_of(model.volumes[self.volume])
        if len(others) != 1:
            return False
        # A read-only mount is mostly of interest beside an exclusive one, which admits no other.
        return "--read-only" not in self.options or others[0].exclusive or self.number % 4 == 0


def open_elsewhere(model, step):
    mount = model.mounts[step.mount]
    return [
        path
        for path, file in mount.volume.tree.files.items()
        if any(handle.mount is not mount for handle in model.handles_of(file))
    ]


class OpenOnBothMounts(Open):
    weight = 8
    path = Pick(open_elsewhere)
