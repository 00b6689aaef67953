"""`dfs snapshot rollback` changes the files of a volume, and none of its settings."""

import os

from tests.combined.actions import Action, Pick
from tests.combined.compare import eventually, expect_tree
from tests.combined.features.files import volume_for_commands
from tests.combined.features.snapshots import MAX_SNAPSHOTS, any_snapshot, keep


def can_be_replaced(model, volume):
    """Files that are open during a forced rollback may fail, which the model does not describe."""
    return not any(h.volume is volume and not h.snapshot for h in model.handles.values())


def wait_for_mounts(rig, model, volume):
    """After `--force`, each mount opens the volume again and shows its new contents."""
    for mount in model.mounts_of(volume):
        root = rig.path(mount)
        if mount.writable:
            eventually(_commit_something, rig, root, tolerate=(OSError,))
        eventually(expect_tree, f"mount {mount.name}", root, volume.tree, tolerate=(OSError,))
    rig.visibility.changed_names(None, volume)


def _commit_something(rig, root):
    fd = os.open(root, os.O_RDONLY)
    try:
        os.utime(fd)
        os.fsync(fd)
    except OSError:
        rig.failed_probes.add(root)
        raise
    finally:
        os.close(fd)


class Rollback(Action):
    ignores_quota = True
    volume = Pick(volume_for_commands)
    snapshot = Pick(any_snapshot)

    def allowed(self, model):
        volume = model.volumes[self.volume]
        return len(volume.snapshots) <= MAX_SNAPSHOTS and can_be_replaced(model, volume)

    def perform(self, rig, model):
        volume = model.volumes[self.volume]
        rig.visibility.sync(volume)
        force = ["--force"] if model.mounts_of(volume) else []
        done = rig.json("snapshot", "rollback", *force, self.volume, rig.real_name(self.snapshot))
        rig.real_names[f"before{self.number}"] = done["before"]

    def update(self, model):
        volume = model.volumes[self.volume]
        keep(model, volume, f"before{self.number}")
        volume.tree = volume.snapshots[self.snapshot].tree.copy()
        volume.touched = True

    def verify(self, rig, model):
        wait_for_mounts(rig, model, model.volumes[self.volume])
        rig.audit(self.volume)


class RollbackWhileMounted(Action):
    """Without `--force` it is refused and changes nothing."""

    weight = 0.2
    volume = Pick(lambda model, step: [mount.volume.name for mount in model.mounts.values()])
    snapshot = Pick(any_snapshot)

    def perform(self, rig, model):
        rig.dfs("snapshot", "rollback", self.volume, rig.real_name(self.snapshot), status=1)
