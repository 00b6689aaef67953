"""`--copies`: the replication factor of a volume's data."""

from tests.combined.actions import SETTINGS, Action, Pick, Setting
from tests.combined.features.files import volume_for_commands

VALUES = (1, 2, 3)


def flags(value):
    """The feature `erasure` keeps its scheme in the same setting, as dfs does."""
    return ["--copies" if value in VALUES else "--erasure", value]


SETTINGS.append(
    Setting(
        feature="copies",
        name="copies",
        default=3,
        values=lambda model: VALUES,
        flags=flags,
        shown=lambda info: info["erasure"] or info["copies"],
    )
)


class SetCopies(Action):
    weight = 0.5
    volume = Pick(volume_for_commands)
    copies = Pick(VALUES)

    def perform(self, rig, model):
        key = model.volumes[self.volume].settings["key"]
        rig.dfs("volume", "set", *flags(self.copies), self.volume, key=key)

    def update(self, model):
        model.volumes[self.volume].settings["copies"] = self.copies
        model.volumes[self.volume].touched = True  # its files now refer to other chunks
