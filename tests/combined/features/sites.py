"""`dfs site`: the second cluster writes to a volume too, and concurrent writes make a conflict."""

import os

from tests.combined import peers
from tests.combined.actions import Action, Pick, check, cleanup, rule
from tests.combined.compare import eventually, expect
from tests.combined.features.backups import ReceiveAgain, SendIncrement
from tests.combined.features.files import SIZES, existing_path, volume_for_commands, write
from tests.combined.features.rollback import Rollback
from tests.combined.features.snapshots import any_snapshot
from tests.combined.peers import NEAR, SITE, TIMEOUT, Peer

NO_QUOTAS = {"quota_bytes": None, "quota_files": None}


def site_volume(model, step=None):
    return peers.with_peer(model, SITE)


class AddSite(Action):
    volume = Pick(volume_for_commands)

    def allowed(self, model):
        return not site_volume(model)

    def perform(self, rig, model):
        peers.link(rig, model.volumes[self.volume], self._peer(model))

    def update(self, model):
        model.volumes[self.volume].notes[SITE] = self._peer(model)
        model.volumes[self.volume].touched = True

    def _peer(self, model):
        return Peer(SITE, f"site{self.number}", dict(model.volumes[self.volume].settings))


def prepare_far_write(rig, volume):
    """The other site catches up, and loses the quotas that it started with.  Returns its `Peer`."""
    peer = volume.notes[SITE]
    peers.catch_up(rig, volume, peer)
    if any(peer.first_settings[name] for name in NO_QUOTAS):
        limits = ["--quota-bytes", "none", "--quota-files", "none"]
        rig.dfs("volume", "set", *limits, peer.name, far=True)
        os.path.lexists(peer.root(rig) / "absent-quota")  # updates the mount's view
    return peer


def write_file(path, data, mode=0):
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)
    try:
        write(fd, data)
        os.fsync(fd)
    finally:
        os.close(fd)


def far_path(model, step):
    tree = model.volumes[step.volume].tree
    return tree.paths() if step.how == "write" else tree.files


def far_target(model, step):
    tree = model.volumes[step.volume].tree
    if step.how == "rename":
        return [path for path in tree.paths() if tree.files.get(path) is not tree.files[step.path]]
    return [path for path in tree.paths() if path not in tree.files] if step.how == "link" else [""]


class ChangeAtOtherSite(Action):
    """To the mounts and open files here, it looks like the change of another mount."""

    ignores_quota = True
    volume = Pick(site_volume)
    how = Pick(["write", "write", "write", "rename", "link", "unlink"])
    path = Pick(far_path)
    target = Pick(far_target)
    size = Pick(lambda model, step: SIZES if step.how == "write" else [0])

    def perform(self, rig, model):
        peer = prepare_far_write(rig, model.volumes[self.volume])
        paths = [peer.root(rig) / path for path in (self.path, self.target) if path]
        if self.how == "write":
            write_file(*paths, self.data(self.size), self.new_file().mode)
        else:
            getattr(os, self.how)(*paths)
        rig.dfs("site", "wait", *TIMEOUT, peer.name, far=True)

    def update(self, model):
        volume = model.volumes[self.volume]
        volume.notes[SITE].first_settings.update(NO_QUOTAS)
        files = volume.tree.files
        if self.how == "write":
            files.setdefault(self.path, self.new_file()).data = self.data(self.size)
        if self.target:
            files[self.target] = files[self.path]
        if self.how in ("rename", "unlink"):
            del files[self.path]

    def verify(self, rig, model):
        volume = model.volumes[self.volume]
        rig.visibility.changed_names(None, volume)
        if self.how == "write":
            rig.visibility.changed_data(None, volume, volume.tree.files[self.path])
        rig.expect_download(volume, volume.tree)


def site_mount(model, step):
    return [name for name, m in model.mounts.items() if m.writable and SITE in m.volume.notes]


class WriteAtBothSites(Action):
    """Both sites get both versions, and `dfs conflicts --keep` leaves the chosen one."""

    mount = Pick(site_mount)
    path = Pick(existing_path)
    size = Pick(SIZES[1:])  # two versions of one byte may be equal
    later = Pick([NEAR, "far"])
    keep = Pick([NEAR, "far"])

    def allowed(self, model):
        tree = model.mounts[self.mount].volume.tree
        file = tree.files[self.path]
        return not model.handles_of(file) and len(tree.paths_of(file)) == 1

    def perform(self, rig, model):
        mount = model.mounts[self.mount]
        volume, peer = mount.volume, prepare_far_write(rig, mount.volume)
        roots = {NEAR: rig.path(mount), "far": peer.root(rig)}
        names = {NEAR: NEAR, "far": peer.name}
        order = sorted(roots, key=lambda end: end == self.later)
        rig.visibility.before_names(mount)
        rig.dfs("site", "pause", volume.name)
        for end in order:
            write_file(roots[end] / self.path, self._version(end))
        rig.dfs("site", "resume", volume.name)
        rig.dfs("site", "sync", *TIMEOUT, volume.name)
        listed = [v for one in rig.json("conflicts", volume.name) for v in one["versions"]]
        expect("sites in conflict", sorted(v["site"] for v in listed), sorted(names.values()))
        paths = {version["site"]: version["path"][1:] for version in listed}
        expect("path of the later version", paths[names[self.later]], self.path)
        for root in roots.values():
            for end in order:
                eventually(self._expect, root / paths[names[end]], end, tolerate=(OSError,))
        rig.dfs("conflicts", volume.name, "--keep", names[self.keep])
        rig.visibility.changed_names(None, volume)

    def update(self, model):
        volume = model.mounts[self.mount].volume
        volume.notes[SITE].first_settings.update(NO_QUOTAS)
        volume.tree.files[self.path].data = self._version(self.keep)
        volume.tree.orphan_bytes += self.size

    def _version(self, end):
        return self.data(self.size)[:: 1 if end == NEAR else -1]

    def _expect(self, path, end):
        expect(str(path), path.read_bytes(), self._version(end))


class RollbackOfSite(Action):
    """It is refused, even with `--force`."""

    weight = 0.3
    volume = Pick(site_volume)
    snapshot = Pick(any_snapshot)

    def perform(self, rig, model):
        snapshot = rig.real_name(self.snapshot)
        rig.dfs("snapshot", "rollback", "--force", self.volume, snapshot, status=1)


class RemoveSite(Action):
    weight = 0.1
    volume = Pick(site_volume)

    def perform(self, rig, model):
        volume = model.volumes[self.volume]
        peers.unlink(rig, volume, volume.notes[SITE])

    def update(self, model):
        del model.volumes[self.volume].notes[SITE]


@rule
def sites_are_never_held_or_replaced(before, after, step):
    if isinstance(step, Rollback):
        return step.volume not in site_volume(after)
    if isinstance(step, SendIncrement | ReceiveAgain):
        return step.copy not in site_volume(after)
    return not any(m.exclusive and SITE in m.volume.notes for m in after.mounts.values())


@check
def sites_are_equal(rig, model, volume):
    if SITE in volume.notes:
        peers.audit(rig, volume, volume.notes[SITE])


@cleanup
def remove_sites(rig, model):
    peers.unlink_all(rig, model, SITE)
