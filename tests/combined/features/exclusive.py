"""`dfs mount --exclusive`: the only writer of its volume."""

from tests.combined.actions import MOUNT_OPTIONS, Action, Pick, rule

MOUNT_OPTIONS["--exclusive"] = "exclusive"


def held_volume(model, step):
    return [mount.volume.name for mount in model.mounts.values() if mount.exclusive]


class PutBesideExclusiveMount(Action):
    weight = 0.3
    volume = Pick(held_volume)

    def perform(self, rig, model):
        source, key = rig.local_file(self.new_file()), model.volumes[self.volume].settings["key"]
        rig.dfs("put", source, f"{self.volume}:/refused", key=key, status=1)


@rule
def only_writer(before, after, step):
    return all(
        [other for other in after.mounts_of(mount.volume) if other.writable] == [mount]
        for mount in after.mounts.values()
        if mount.exclusive
    )
