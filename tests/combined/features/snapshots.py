"""Snapshots: creating and deleting them, and reading them with `--at` and in `.snapshots`."""

import os

from tests.combined.actions import Action, Pick, check
from tests.combined.compare import eventually, expect
from tests.combined.features.handles import add_handle
from tests.combined.features.volumes import any_volume
from tests.combined.model import Snapshot

MAX_SNAPSHOTS = 5  # for each volume


def any_snapshot(model, step):
    return model.volumes[step.volume].snapshots


def keep(model, volume, name):
    volume.snapshots[name] = Snapshot(name, model.state_of(volume))


class CreateSnapshot(Action):
    weight = 2
    volume = Pick(any_volume)
    sync = Pick([False, True])

    def allowed(self, model):
        return len(model.volumes[self.volume].snapshots) < MAX_SNAPSHOTS

    def perform(self, rig, model):
        if not self.sync:
            rig.visibility.sync(model.volumes[self.volume])
        flags = ["--sync"] if self.sync else []
        rig.dfs("snapshot", "create", *flags, self.volume, f"s{self.number}")

    def update(self, model):
        keep(model, model.volumes[self.volume], f"s{self.number}")

    def verify(self, rig, model):
        if self.sync:
            volume = model.volumes[self.volume]
            rig.expect_download(volume, volume.tree, f"s{self.number}")


class DeleteSnapshot(Action):
    weight = 0.5
    volume = Pick(any_volume)
    snapshot = Pick(any_snapshot)

    def allowed(self, model):
        snapshot = model.volumes[self.volume].snapshots[self.snapshot]
        return not any(handle.snapshot is snapshot for handle in model.handles.values())

    def perform(self, rig, model):
        rig.dfs("snapshot", "delete", self.volume, rig.real_name(self.snapshot))

    def update(self, model):
        del model.volumes[self.volume].snapshots[self.snapshot]


class GetSnapshot(Action):
    weight = 0.5
    volume = Pick(any_volume)
    snapshot = Pick(any_snapshot)

    def perform(self, rig, model):
        volume = model.volumes[self.volume]
        rig.expect_download(volume, volume.snapshots[self.snapshot].tree, self.snapshot)


def path_in_snapshot(model, step):
    tree = model.mounts[step.mount].volume.snapshots[step.snapshot].tree
    return [*tree.files, *tree.files, *tree.directories]


class OpenInSnapshot(Action):
    weight = 2
    mount = Pick(lambda model, step: [name for name, m in model.mounts.items() if not m.user])
    snapshot = Pick(lambda model, step: model.mounts[step.mount].volume.snapshots)
    path = Pick(path_in_snapshot)

    def perform(self, rig, model):
        root = rig.path(model.mounts[self.mount], f".snapshots/{rig.real_name(self.snapshot)}")
        eventually(lambda: expect(f"{root} exists", root.exists(), True))  # within 5 seconds
        rig.fds[f"h{self.number}"] = os.open(root / self.path, os.O_RDONLY)

    def update(self, model):
        snapshot = model.mounts[self.mount].volume.snapshots[self.snapshot]
        if file := snapshot.tree.files.get(self.path):
            add_handle(model, self, "read", file, snapshot=snapshot)
        else:
            add_handle(model, self, "directory", directory=self.path, snapshot=snapshot)


@check
def snapshot_names(rig, model, volume):
    listed = [snapshot["name"] for snapshot in rig.json("snapshot", "list", volume.name)]
    listed = [name for name in listed if not name.startswith("reading-until-")]  # readers' pins
    expected = [rig.real_name(name) for name in volume.snapshots]
    expect(f"snapshots of volume {volume.name}", sorted(listed), sorted(expected))
