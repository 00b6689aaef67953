"""Users: what `dfs user list` shows is what each user can do.  A grant ends with its volume."""

from tests.combined.actions import Action, Pick, check, cleanup
from tests.combined.compare import eventually, expect
from tests.combined.features.files import Put
from tests.combined.features.mounts import MountVolume
from tests.combined.features.volumes import any_volume
from tests.combined.peers import peers_of
from tests.combined.rig import S3_USER

NAMES = ("alice", "bob")
WITH_HISTORY = "alice"


def users(model, step=None):
    return model.notes.get("users", ())


def grants(volume):
    return volume.notes.get("grants", {})


def writer(model, step):
    return [user for user, mode in grants(model.volumes[step.volume]).items() if mode == "rw"]


def expect_access(rig, volume, user):
    """Nodes learn of a change within 10 seconds."""
    who, mode = {"key": volume.settings["key"], "user": user}, grants(volume).get(user)
    eventually(lambda: rig.dfs("ls", f"{volume.name}:/", status=0 if mode else 1, **who))
    for snapshot in [*volume.snapshots][-1:] if mode else ():
        at = "--at", f"snapshot:{rig.real_name(snapshot)}"
        rig.dfs("ls", *at, f"{volume.name}:/", status=0 if user == WITH_HISTORY else 1, **who)


class Grant(Action):
    """Adds the user if necessary.  A mode of None revokes the grant."""

    weight = 0.7
    volume = Pick(any_volume)
    user = Pick(NAMES)
    mode = Pick(["rw", "rw", "ro", None])

    def allowed(self, model):
        volume = model.volumes[self.volume]
        mounted = any(mount.user == self.user for mount in model.mounts_of(volume))
        return not mounted and grants(volume).get(self.user) != self.mode

    def perform(self, rig, model):
        grant = f"{self.volume}:{self.mode}{'+history' if self.user == WITH_HISTORY else ''}"
        if self.mode is None:
            rig.dfs("user", "revoke", self.user, self.volume)
        elif self.user in users(model):
            rig.dfs("user", "grant", self.user, grant)
        else:
            rig.dfs("user", "add", self.user, "--grant", grant, "-o", rig.user_file(self.user))

    def update(self, model):
        volume = model.volumes[self.volume]
        changed = grants(volume) | {self.user: self.mode}
        volume.notes["grants"] = {user: mode for user, mode in changed.items() if mode}
        model.notes["users"] = sorted({*users(model), self.user})

    def verify(self, rig, model):
        expect_access(rig, model.volumes[self.volume], self.user)


class PutAsUser(Put):
    weight = 0.5
    user = Pick(writer)


class MountAsUser(MountVolume):
    user = Pick(writer)


@check
def listed_grants(rig, model, volume):
    listed = {user["name"]: user["volumes"].get(volume.name) for user in rig.json("user", "list")}
    listed.pop(S3_USER, None)
    expected = {user: grants(volume).get(user) for user in users(model)}
    listed = {name.rsplit("-", 1)[0]: mode for name, mode in listed.items()}  # geo-PEER-ID
    for other in model.volumes.values():
        expected |= {f"geo-{p.name}": "ro" if other is volume else None for p in peers_of(other)}
    expect(f"grants for volume {volume.name}", listed, expected)
    for user in users(model)[:1]:
        expect_access(rig, volume, user)


@cleanup
def remove_users(rig, model):
    for user in model.notes.pop("users", ()):
        rig.dfs("user", "revoke", user)
