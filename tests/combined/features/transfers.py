"""`dfs cp` within and between volumes, and `dfs sync` to and from a local directory."""

import shutil

from tests.combined.actions import Action, Pick, check, rule
from tests.combined.compare import expect_tree
from tests.combined.features.files import Put, volume_for_commands
from tests.combined.features.quotas import usage
from tests.combined.features.volumes import any_volume


def source_tree(model, step):
    volume = model.volumes[step.volume]
    return volume.snapshots.get(step.snapshot, volume).tree


class CopyInCluster(Action):
    volume = Pick(any_volume)
    snapshot = Pick(lambda model, step: [None, *model.volumes[step.volume].snapshots])
    path = Pick(lambda model, step: source_tree(model, step).files)
    target_volume = Pick(volume_for_commands)
    target = Pick(lambda model, step: model.volumes[step.target_volume].tree.paths())

    def allowed(self, model):
        source, target = model.volumes[self.volume], model.volumes[self.target_volume]
        same = source_tree(model, self).files[self.path] is target.tree.files.get(self.target)
        return not same and source.settings["key"] == target.settings["key"]

    def perform(self, rig, model):
        target = model.volumes[self.target_volume]
        rig.visibility.sync(model.volumes[self.volume])
        rig.visibility.sync(target)
        at = ["--at", rig.real_name(self.snapshot)] if self.snapshot else []
        places = f"{self.volume}:/{self.path}", f"{target.name}:/{self.target}"
        rig.dfs("cp", "-fp", *at, *places, key=target.settings["key"])
        rig.visibility.changed_names(None, target)

    def update(self, model):
        file = source_tree(model, self).copy().files[self.path]
        file.id = f"file{self.number}"
        target = model.volumes[self.target_volume]
        target.tree.files[self.target], target.touched = file, True


@rule
def copy_fits_beside_the_old_file(before, after, step):
    if not isinstance(step, CopyInCluster):
        return True
    target, file = before.volumes[step.target_volume], source_tree(before, step).files[step.path]
    limit = target.settings["quota_bytes"]
    return limit is None or usage(before, target) + len(file.data) <= limit


class SyncBack(Put):
    """Synchronizes the local copy, replaces one of its files, and synchronizes the volume."""

    def perform(self, rig, model):
        volume = model.volumes[self.volume]
        rig.visibility.sync(volume)
        local = local_copy(rig, model, volume)
        shutil.move(rig.local_file(self.new_file(self.data(self.size))), local / self.path)
        rig.dfs("sync", "--delete", local, f"{volume.name}:/", key=volume.settings["key"])
        rig.visibility.changed_names(None, volume)


@check
def local_copy(rig, model, volume):
    """One directory follows all volumes in turn, so each run starts from an unrelated tree."""
    local = rig.directory / "synchronized"
    rig.dfs("sync", "--delete", "--checksum", f"{volume.name}:/", local, key=volume.settings["key"])
    expect_tree(f"local copy of {volume.name}", local, volume.tree)
    return local
