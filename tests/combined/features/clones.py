"""`dfs volume clone`: a new volume with the files of a state, and the source's current settings."""

from tests.combined.actions import Action, Pick
from tests.combined.features.volumes import any_volume, free_name
from tests.combined.model import Volume


class Clone(Action):
    weight = 0.7
    volume = Pick(any_volume)
    snapshot = Pick(lambda model, step: [None, *model.volumes[step.volume].snapshots])
    new = Pick(free_name)

    def perform(self, rig, model):
        if self.snapshot:
            flags = ["--snapshot", rig.real_name(self.snapshot)]
        else:
            flags = []
            rig.visibility.sync(model.volumes[self.volume])
        rig.dfs("volume", "clone", *flags, self.volume, self.new)

    def update(self, model):
        source = model.volumes[self.volume]
        tree = source.snapshots[self.snapshot].tree if self.snapshot else model.state_of(source)
        model.volumes[self.new] = Volume(
            self.new, source.family, dict(source.settings), tree.copy()
        )

    def verify(self, rig, model):
        rig.audit(self.new)
