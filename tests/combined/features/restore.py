"""`dfs restore -f` of a file or a directory from a snapshot.  Restored files are new inodes."""

from tests.combined.actions import Action, Pick
from tests.combined.features.files import volume_for_commands
from tests.combined.features.snapshots import any_snapshot
from tests.combined.features.volumes import any_volume
from tests.combined.model import DIRECTORY


def restorable(model, step):
    tree = model.volumes[step.volume].snapshots[step.snapshot].tree
    return [*tree.files, *filter(None, tree.directories)]


class RestoreElsewhere(Action):
    """Restores a file to another path, which may be in a clone or a backup of the volume."""

    weight = 0.5
    volume = Pick(any_volume)
    snapshot = Pick(any_snapshot)
    path = Pick(lambda model, step: model.volumes[step.volume].snapshots[step.snapshot].tree.files)
    target_volume = Pick(volume_for_commands)
    target = Pick(lambda model, step: model.volumes[step.target_volume].tree.paths())

    def allowed(self, model):
        source, target = model.volumes[self.volume], model.volumes[self.target_volume]
        return source.family == target.family and source.settings["key"] == target.settings["key"]

    def perform(self, rig, model):
        target, at = model.volumes[self.target_volume], rig.real_name(self.snapshot)
        rig.visibility.sync(target)
        places = [f"{self.volume}:/{self.path}", "--to", f"{target.name}:/{self.target}"]
        rig.dfs("restore", "-fp", *places, "--at", at, key=target.settings["key"])
        rig.visibility.changed_names(None, target)

    def update(self, model):
        file = model.volumes[self.volume].snapshots[self.snapshot].tree.copy().files[self.path]
        file.id = f"file{self.number}"
        target = model.volumes[self.target_volume]
        target.tree.files[self.target], target.touched = file, True

    def verify(self, rig, model):
        target = model.volumes[self.target_volume]
        rig.expect_download(target, target.tree)


class Restore(Action):
    volume = Pick(volume_for_commands)
    snapshot = Pick(any_snapshot)
    path = Pick(restorable)

    def allowed(self, model):
        volume = model.volumes[self.volume]
        handles = [h for h in model.handles.values() if h.volume is volume and not h.snapshot]
        return not any(handle.directory == self.path for handle in handles)

    def perform(self, rig, model):
        volume, at = model.volumes[self.volume], rig.real_name(self.snapshot)
        rig.visibility.sync(volume)
        place = f"{self.volume}:/{self.path}"
        rig.dfs("restore", "-fp", place, "--at", at, key=volume.settings["key"])
        rig.visibility.changed_names(None, volume)

    def update(self, model):
        volume = model.volumes[self.volume]
        tree, then = volume.tree, volume.snapshots[self.snapshot].tree.copy()
        for path in filter(self._covers, list(tree.files)):
            del tree.files[path]
        for path in filter(self._covers, then.files):
            tree.files[path] = then.files[path]
            tree.files[path].id = f"file{self.number}-{then.paths_of(then.files[path])[0]}"
        if self.path.startswith(DIRECTORY) and DIRECTORY not in tree.directories:
            tree.directories.append(DIRECTORY)
        volume.touched = True

    def _covers(self, path):
        return path == self.path or path.startswith(f"{self.path}/")

    def verify(self, rig, model):
        volume = model.volumes[self.volume]
        rig.expect_download(volume, volume.tree)
