"""Mounting and unmounting.  Other features add options, and allow a second mount of a volume."""

import itertools

from tests.combined.actions import MOUNT_OPTIONS, Action, Pick, cleanup, rule
from tests.combined.features.volumes import any_volume
from tests.combined.model import Mount

MAX_MOUNTS = 3


def any_mount(model, step):
    return model.mounts


def writable_mount(model, step):
    return [name for name, mount in model.mounts.items() if mount.writable]


def options(model, step):
    flags = sorted(flag for flag, feature in MOUNT_OPTIONS.items() if feature in model.features)
    return [chosen for n in range(len(flags) + 1) for chosen in itertools.combinations(flags, n)]


class MountVolume(Action):
    weight = 2
    user = None
    volume = Pick(any_volume)
    options = Pick(options)

    def allowed(self, model):
        others = model.mounts_of(model.volumes[self.volume])
        return (
            not others and "--read-only" not in self.options and len(model.mounts) < MAX_MOUNTS - 1
        )

    def perform(self, rig, model):
        rig.visibility.sync(model.volumes[self.volume])
        rig.mount(self._mount(model))

    def update(self, model):
        mount = self._mount(model)
        model.mounts[mount.name] = mount
        mount.volume.touched |= mount.writable

    def _mount(self, model):
        return Mount(f"m{self.number}", model.volumes[self.volume], self.options, self.user)


class Unmount(Action):
    """Closes the mount's files first."""

    weight = 0.5
    mount = Pick(any_mount)

    def perform(self, rig, model):
        rig.unmount(model.mounts[self.mount])

    def update(self, model):
        model.unmount(model.mounts[self.mount])


@rule
def few_mounts(before, after, step):
    return len(after.mounts) <= MAX_MOUNTS


@cleanup
def unmount_all(rig, model):
    for mount in list(model.mounts.values()):
        rig.unmount(mount)
        model.unmount(mount)
