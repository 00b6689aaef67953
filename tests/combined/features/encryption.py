"""Encrypted volumes and `dfs volume rekey`: the current key opens a volume, and no earlier key."""

from tests.combined.actions import SETTINGS, Action, Pick, Setting, check
from tests.combined.features.files import volume_for_commands

FIRST = "first"

SETTINGS.append(
    Setting(
        feature="encryption",
        name="key",
        default=None,
        values=lambda model: [None, FIRST, FIRST],
        flags=lambda key: ["--encrypt"],
        shown=None,
    )
)


class Rekey(Action):
    volume = Pick(volume_for_commands)

    @property
    def key(self):
        return f"key{self.number}"

    def allowed(self, model):
        return model.volumes[self.volume].settings["key"] is not None

    def perform(self, rig, model):
        old = model.volumes[self.volume].settings["key"]
        rig.dfs("volume", "rekey", "--new-key-file", rig.key_file(self.key), self.volume, key=old)

    def update(self, model):
        volume = model.volumes[self.volume]
        volume.notes["replaced key"] = volume.settings["key"]
        volume.settings["key"] = self.key


@check
def replaced_key_is_refused(rig, model, volume):
    replaced = volume.notes.get("replaced key", FIRST)
    if volume.settings["key"] and replaced != volume.settings["key"]:
        rig.dfs("ls", f"{volume.name}:/", key=replaced, status=1)
