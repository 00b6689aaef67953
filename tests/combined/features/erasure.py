"""`--erasure`: a scheme in place of the replication factor, and files large enough to be coded."""

from tests.combined.actions import Pick, rule
from tests.combined.compare import expect
from tests.combined.features.copies import SetCopies
from tests.combined.features.files import Put, WriteFile
from tests.combined.features.volumes import CreateVolume, initial_settings
from tests.support.clusters.redundancy import stored_as

SCHEME = "2+1"  # the only one that three chunkservers can carry
SIZES = (1 << 20, 1_300_001)


class CreateCodedVolume(CreateVolume):
    weight = 4
    settings = Pick(
        lambda model, step: [s | {"copies": SCHEME} for s in initial_settings(model, step)]
    )


class SetErasure(SetCopies):
    copies = Pick([SCHEME])


class WriteLargeFile(WriteFile):
    size = Pick(SIZES)


class PutLargeFile(Put):
    size = Pick(SIZES)

    def verify(self, rig, model):
        """The file is in a stripe exactly if its volume asks for that and all nodes are up."""
        volume = model.volumes[self.volume]
        if "outages" not in model.features:
            coded = volume.settings["copies"] == SCHEME
            with rig.key_in_environment(volume) as cluster:
                found = stored_as(cluster, self.volume, self.path)
            expect(f"/{self.path} is erasure-coded", found == {SCHEME}, coded)


@rule
def coding_needs_all_nodes(before, after, step):
    """Writes fall back to replicas while a node is down, but a conversion does not."""
    return "down" not in before.notes or not isinstance(step, CreateCodedVolume | SetErasure)
