"""`dfs mirror`: a read-only copy in the second cluster follows whatever happens to its source."""

from tests.combined import peers
from tests.combined.actions import Action, Pick, check, cleanup
from tests.combined.features.files import Put
from tests.combined.features.volumes import any_volume
from tests.combined.peers import MIRROR, SITE, TIMEOUT, Peer


def mirrored_volume(model, step=None):
    return peers.with_peer(model, MIRROR)


class AddMirror(Action):
    volume = Pick(any_volume)

    def allowed(self, model):
        return not mirrored_volume(model)

    def perform(self, rig, model):
        peers.link(rig, model.volumes[self.volume], self._peer())

    def update(self, model):
        model.volumes[self.volume].notes[MIRROR] = self._peer()

    def _peer(self):
        return Peer(MIRROR, f"mirror{self.number}", {})


class AuditMirror(Action):
    """The mirror is equal to its source, and refuses writes."""

    weight = 0.5
    volume = Pick(mirrored_volume)

    def verify(self, rig, model):
        volume = model.volumes[self.volume]
        mirror_follows(rig, model, volume)
        source, target = rig.local_file(self.new_file()), f"{volume.notes[MIRROR].name}:/refused"
        rig.dfs("put", source, target, key=volume.settings["key"], far=True, status=1)


class PutDuringFailover(Put):
    """A planned switch to the mirror, a write there, and the switch back."""

    weight = 0.4
    volume = Pick(mirrored_volume)

    def allowed(self, model):
        volume = model.volumes[self.volume]
        return not model.mounts_of(volume) and SITE not in volume.notes

    def perform(self, rig, model):
        volume = model.volumes[self.volume]
        peer, source = volume.notes[MIRROR], rig.local_file(self.new_file(self.data(self.size)))
        rig.dfs("umount", peer.root(rig), far=True)
        switch(rig, volume.name, peer.name, to_far=True)
        target = f"{peer.name}:/{self.path}"
        rig.dfs("put", "-fp", source, target, key=volume.settings["key"], far=True)
        switch(rig, peer.name, volume.name, to_far=False)
        peers.mount_peer(rig, volume, peer)

    def verify(self, rig, model):
        rig.audit(self.volume)


def switch(rig, source, mirror, *, to_far):
    rig.dfs("mirror", "wait", *TIMEOUT, source, far=not to_far)
    rig.dfs("mirror", "demote", source, far=not to_far)
    rig.dfs("mirror", "promote", mirror, far=to_far)
    # An earlier write would make the old source save its contents as a snapshot.
    rig.dfs("mirror", "wait", *TIMEOUT, mirror, far=to_far)


class RemoveMirror(Action):
    weight = 0.1
    volume = Pick(mirrored_volume)

    def perform(self, rig, model):
        volume = model.volumes[self.volume]
        peers.unlink(rig, volume, volume.notes[MIRROR])

    def update(self, model):
        del model.volumes[self.volume].notes[MIRROR]


@check
def mirror_follows(rig, model, volume):
    if MIRROR in volume.notes:
        peers.audit(rig, volume, volume.notes[MIRROR])


@cleanup
def remove_mirrors(rig, model):
    peers.unlink_all(rig, model, MIRROR)
