"""What mirrors and sites share: a volume's *peer* in the second cluster, which is always mounted.

A peer must have the same tree as its volume whenever `dfs site wait` or `dfs mirror wait` returns,
so the model keeps no tree for it.
"""

import os
from typing import NamedTuple

from tests.combined.compare import eventually, expect, expect_tree, read_xattrs

SITE, MIRROR = ROLES = "site", "mirror"
NEAR = "near"  # the name of the first cluster in every link
TIMEOUT = ("--timeout", "90s")


class Peer(NamedTuple):
    """The other end of a link, in `Volume.notes[role]`."""

    role: str
    name: str  # of the site or mirror, of its volume and of its mount point
    first_settings: dict

    def settings(self, volume):
        """A mirror follows the settings of its source, and a site keeps its own."""
        return volume.settings if self.role == MIRROR else self.first_settings

    def root(self, rig):
        return rig.directory / self.name


def peers_of(volume):
    return [volume.notes[role] for role in ROLES if role in volume.notes]


def with_peer(model, role):
    return [name for name, volume in model.volumes.items() if role in volume.notes]


def link(rig, volume, peer):
    other = ["--to", rig.far_cluster.dir, "--remote-volume", peer.name]
    rig.dfs(peer.role, "add", volume.name, peer.name, *other, "--as", NEAR)
    mount_peer(rig, volume, peer)


def mount_peer(rig, volume, peer):
    peer.root(rig).mkdir(exist_ok=True)
    flags = ["--xattrs", *(["--read-only"] if peer.role == MIRROR else [])]
    rig.dfs("mount", *flags, peer.name, peer.root(rig), key=peer.settings(volume)["key"], far=True)


def catch_up(rig, volume, peer):
    """Wait until the peer has all changes, and compare its mount with the model."""
    rig.visibility.sync(volume)
    rig.dfs(peer.role, "wait", *TIMEOUT, volume.name)
    os.path.lexists(peer.root(rig) / f"absent-{os.urandom(4).hex()}")  # updates the mount's view
    eventually(_expect_mount, rig, volume, peer, tolerate=(OSError,))


def _expect_mount(rig, volume, peer):
    expect_tree(f"mount of {peer.name}", peer.root(rig), volume.tree)
    for path, file in volume.tree.files.items():
        real = peer.root(rig) / path
        found = read_xattrs(real)
        expect(f"extended attributes of /{path} at {peer.name}", found, file.xattrs)


def audit(rig, volume, peer):
    catch_up(rig, volume, peer)
    settings = peer.settings(volume)
    info = rig.json("volume", "info", peer.name, key=settings["key"], far=True)
    for name in ("quota_bytes", "quota_files"):
        expect(f"{name} of {peer.name}", info[name], settings[name])
    if settings["key"]:
        rig.dfs("ls", f"{peer.name}:/", key=settings["key"], far=True)


def unlink(rig, volume, peer):
    """Audit the peer, end the link at both ends, and delete the peer."""
    audit(rig, volume, peer)
    rig.dfs("umount", peer.root(rig), far=True)
    here, there = (NEAR, peer.name) if peer.role == SITE else (peer.name, NEAR)
    rig.dfs(peer.role, "remove", volume.name, here)
    rig.dfs(peer.role, "remove", peer.name, there, far=True)
    rig.dfs("fsck", peer.name, far=True)
    rig.dfs("volume", "delete", "--yes", peer.name, far=True)


def unlink_all(rig, model, role):
    for name in with_peer(model, role):
        unlink(rig, model.volumes[name], model.volumes[name].notes.pop(role))
