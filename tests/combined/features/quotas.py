"""Quotas: a step that fits must succeed, and a step that does not fit must get EDQUOT."""

import errno
import os

from tests.combined.actions import SETTINGS, Action, Pick, Setting, rule
from tests.combined.compare import eventually, expect, fails_with
from tests.combined.features.mounts import writable_mount
from tests.combined.features.volumes import any_volume

BLOCK = 1 << 16  # quotas are multiples of it, so that `df` shows them exactly
BYTES = (None, 2 << 20, 64 << 20)
FILES = (None, 1000, 2000)

for _name, _flag, _values in (
    ("quota_bytes", "--quota-bytes", BYTES),
    ("quota_files", "--quota-files", FILES),
):
    SETTINGS.append(
        Setting(
            feature="quotas",
            name=_name,
            default=None,
            values=lambda model, values=_values: values,
            flags=lambda limit, flag=_flag: [flag, limit],
            shown=lambda info, name=_name: info[name],
        )
    )


def usage(model, volume):
    """An upper bound for the bytes that count against the quota."""
    tree = model.state_of(volume)
    return tree.size() + tree.orphan_bytes


def least_held(volume):
    """A lower bound for the bytes that count against the quota, since zeros may be holes."""
    by_id = {file.id: file.data for file in volume.tree.files.values() if file.data}
    return sum(len(data) - data.count(0) for data in by_id.values())


def contents(model, volume):
    files = [*volume.tree.files.values(), *model.unnamed_files(volume)]
    return {(file.id, file.data) for file in files if file.data}


def byte_limits(model, step):
    nearly_full = (usage(model, model.volumes[step.volume]) // BLOCK + 1) * BLOCK
    return (*BYTES, nearly_full, nearly_full)


class SetQuota(Action):
    volume = Pick(any_volume)
    size = Pick(byte_limits)
    files = Pick(FILES)

    def perform(self, rig, model):
        rig.visibility.sync(model.volumes[self.volume])
        limits = ["--quota-bytes", self.size or "none", "--quota-files", self.files or "none"]
        rig.dfs("volume", "set", *limits, self.volume)

    def update(self, model):
        model.volumes[self.volume].settings.update(quota_bytes=self.size, quota_files=self.files)

    def verify(self, rig, model):
        volume = model.volumes[self.volume]
        for mount in model.mounts_of(volume):
            eventually(expect_size, rig, mount)


def expect_size(rig, mount):
    """`df` shows the quota as the size of the file system."""
    found, limit = os.statvfs(rig.path(mount)), mount.volume.settings["quota_bytes"]
    size = found.f_blocks * found.f_frsize
    expect(f"size of mount {mount.name}", size if size <= BYTES[-1] else None, limit)


class ExceedQuota(Action):
    mount = Pick(writable_mount)

    def allowed(self, model):
        return model.mounts[self.mount].volume.settings["quota_bytes"] is not None

    def perform(self, rig, model):
        mount = model.mounts[self.mount]
        rig.visibility.sync(mount.volume)
        remaining = max(0, mount.volume.settings["quota_bytes"] - least_held(mount.volume))
        with (
            rig.opened(mount, "large", os.O_WRONLY | os.O_CREAT) as fd,
            fails_with("an allocation that exceeds the quota", errno.EDQUOT),
        ):
            os.posix_fallocate(fd, 0, remaining + 1)
        os.unlink(rig.path(mount, "large"))
        exceed_directory_quota(rig, mount)


def exceed_directory_quota(rig, mount):
    """A directory refuses its second file, and a rename across its border."""
    directory, place = rig.path(mount, "limited"), f"{mount.volume.name}:/limited"
    os.mkdir(directory)
    rig.dfs("quota", "set", "--files", 1, place, key=mount.volume.settings["key"])
    os.close(os.open(f"{directory}/first", os.O_CREAT))
    with fails_with("a second file in a directory with a quota of one", errno.EDQUOT):
        os.mkdir(f"{directory}/second")
    with fails_with("a rename out of a directory with a quota", errno.EXDEV):
        os.rename(f"{directory}/first", rig.path(mount, "large"))
    os.unlink(f"{directory}/first")
    os.rmdir(directory)


@rule
def growth_fits(before, after, step):
    """A rollback or a receive may leave a volume above its quota; other steps stay within it."""
    for name, volume in after.volumes.items():
        limit = volume.settings["quota_bytes"]
        if limit is None or name not in before.volumes or step.ignores_quota:
            continue
        old = before.volumes[name]
        writes = not contents(after, volume) <= contents(before, old)
        if writes and usage(after, volume) > limit:
            return False
        if step.temporary_bytes and usage(before, old) + step.temporary_bytes > limit:
            return False
    return True
