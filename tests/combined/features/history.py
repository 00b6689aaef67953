"""`--history`: the retention policy of a volume.  Setting it needs no key."""

from tests.combined.actions import SETTINGS, Action, Pick, Setting
from tests.combined.features.volumes import any_volume

VALUES = ("none", "10m:1d")

SETTINGS.append(
    Setting(
        feature="history",
        name="history",
        default=None,
        values=lambda model: (None, *VALUES),
        flags=lambda policy: ["--history", policy],
        shown=lambda info: info["params"].get("history"),
    )
)


class SetHistory(Action):
    weight = 0.4
    volume = Pick(any_volume)
    policy = Pick(VALUES)

    def perform(self, rig, model):
        rig.dfs("volume", "set", "--history", self.policy, self.volume)

    def update(self, model):
        model.volumes[self.volume].settings["history"] = self.policy
