"""Volumes: creating and deleting them, and the checks of their contents and settings."""

import trio

from dfs.client.opening import find_volume
from tests.combined.actions import SETTINGS, Action, Pick, check, rule
from tests.combined.compare import expect
from tests.combined.model import Volume
from tests.combined.peers import peers_of
from tests.unit.client.watch.support import Replica

NAMES = ("a", "b", "c")  # a deleted volume's name is used again


def any_volume(model, step):
    return model.volumes


def free_name(model, step):
    return [name for name in NAMES if name not in model.volumes]


def initial_settings(model, step):
    """Each value is one combination of the settings that are switched on."""
    combinations = [{}]
    for setting in SETTINGS:
        values = setting.values(model) if setting.feature in model.features else [setting.default]
        combinations = [
            {**chosen, setting.name: value} for chosen in combinations for value in values
        ]
    return combinations


class CreateVolume(Action):
    volume = Pick(free_name)
    settings = Pick(initial_settings)

    def allowed(self, model):
        return len(model.volumes) < 2 - bool({"clones", "backups"} & set(model.features))

    def perform(self, rig, model):
        chosen = [s for s in SETTINGS if self.settings[s.name] != s.default]
        flags = [flag for setting in chosen for flag in setting.flags(self.settings[setting.name])]
        rig.dfs("volume", "create", *flags, self.volume, key=self.settings["key"])

    def update(self, model):
        model.volumes[self.volume] = Volume(self.volume, self.number, dict(self.settings))


class DeleteVolume(Action):
    weight = 0.5
    volume = Pick(any_volume)

    def allowed(self, model):
        volume = model.volumes[self.volume]
        return len(model.volumes) > 1 and not model.mounts_of(volume) and not peers_of(volume)

    def perform(self, rig, model):
        force = ["--force"] if model.volumes[self.volume].snapshots else []
        rig.dfs("volume", "delete", "--yes", *force, self.volume)

    def update(self, model):
        del model.volumes[self.volume]


class Audit(Action):
    weight = 0.3
    volume = Pick(any_volume)

    def verify(self, rig, model):
        rig.audit(self.volume)


@rule
def files_stay_small(before, after, step):
    files = [file for volume in after.volumes.values() for file in volume.tree.files.values()]
    files += [handle.file for handle in after.handles.values() if handle.file]
    most = 2 << 20 if "erasure" in after.features else 1 << 20
    return all(len(file.data) <= most for file in files)


@check
def contents(rig, model, volume):
    rig.expect_download(volume, volume.tree)


@check
def watched_names(rig, model, volume):
    """A watch that continues from the last audit leads to the same paths and file sizes."""
    expected = {f"/{path}": () for path in volume.tree.directories}
    expected |= {f"/{path}": (len(file.data),) for path, file in volume.tree.files.items()}

    async def catch_up(cluster):
        info, _ = await find_volume(cluster, volume.name)
        replica = rig.watches.setdefault(info.volume_id, Replica("/"))

        def found():
            return {path: described[3:4] for path, described in replica.tree.items()}

        with trio.move_on_after(90):
            async with replica.stream(cluster, info.volume_id) as events:
                async for event in events:
                    replica.apply(event)
                    if found() == expected:
                        break
        return found()

    expect(f"watch of volume {volume.name}", rig.cluster.ask(catch_up), expected)


@check
def settings(rig, model, volume):
    info = rig.json("volume", "info", volume.name, key=volume.settings["key"])
    for setting in SETTINGS:
        if setting.shown:
            what = f"{setting.name} of volume {volume.name}"
            expect(what, setting.shown(info), volume.settings[setting.name])


def final_check(rig, model):
    """After the features' cleanups: every volume is right and sound, and can be deleted."""
    for name in list(model.volumes):
        rig.audit(name)
        rig.dfs("fsck", name)
        rig.dfs("volume", "delete", "--yes", "--force", name)
        del model.volumes[name]
